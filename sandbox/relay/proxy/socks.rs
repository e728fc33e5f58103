//! The handshakes of SOCKS 4, 4a and 5 (RFC 1928 and 1929).

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};

use super::{Credentials, Endpoint};
use crate::error::Refusal;

pub(crate) const VERSION_5: u8 = 5;
pub(crate) const GRANTED: &[u8] = &[VERSION_5, 0, 0, IPV4, 0, 0, 0, 0, 0, 0];
pub(crate) const FORBIDDEN: &[u8] = &[VERSION_5, 2, 0, IPV4, 0, 0, 0, 0, 0, 0];
const CONNECT: u8 = 1;
const NO_LOGIN: u8 = 0;
const PASSWORD: u8 = 2;
const IPV4: u8 = 1;
const NAME: u8 = 3;
const IPV6: u8 = 4;

/// Asks a SOCKS 5 proxy for a tunnel.
pub(super) fn connect_v5(
    mut stream: &TcpStream,
    target: &Endpoint,
    login: Option<&Credentials>,
) -> Result<(), Refusal> {
    let failed = |problem| Err(Refusal::Failed(format!("the proxy {problem}")));
    let methods: &[u8] = if login.is_some() { &[NO_LOGIN, PASSWORD] } else { &[NO_LOGIN] };
    stream.write_all(&[vec![VERSION_5], with_length(methods)?].concat())?;
    match (read(stream)?, login) {
        ([VERSION_5, NO_LOGIN], _) => {}
        ([VERSION_5, PASSWORD], Some(login)) => {
            stream.write_all(&[vec![1], with_length(&login.user)?, with_length(&login.password)?].concat())?;
            let [_, 0] = read(stream)? else { return failed("refused the user or password") };
        }
        ([VERSION_5, _], _) => return failed("needs another kind of login"),
        _ => return failed("did not answer in SOCKS 5"),
    }
    let host = match target.host.parse() {
        Ok(IpAddr::V4(address)) => [&[IPV4][..], &address.octets()].concat(),
        Ok(IpAddr::V6(address)) => [&[IPV6][..], &address.octets()].concat(),
        Err(_) => [vec![NAME], with_length(target.host.as_bytes())?].concat(),
    };
    stream.write_all(&[&[VERSION_5, CONNECT, 0][..], &host, &target.port.to_be_bytes()].concat())?;
    match read(stream)? {
        [_, 0, _] => Ok(read_endpoint(stream).map(drop)?),
        [_, 2, _] => failed("does not allow it"),
        _ => failed("could not connect"),
    }
}

/// Asks a SOCKS 4 proxy for a tunnel. A name needs version 4a.
pub(super) fn connect_v4(
    mut stream: &TcpStream,
    target: &Endpoint,
    login: Option<&Credentials>,
) -> Result<(), Refusal> {
    let address = target.host.parse::<Ipv4Addr>().ok();
    let mut request = vec![4, CONNECT];
    request.extend(target.port.to_be_bytes());
    request.extend(address.map_or([0, 0, 0, 1], |address| address.octets()));
    if let Some(login) = login {
        request.extend(&login.user);
    }
    request.push(0);
    if address.is_none() {
        request.extend(target.host.bytes().chain([0]));
    }
    stream.write_all(&request)?;
    match read::<8>(stream)? {
        [0, 90, ..] => Ok(()),
        _ => Err(Refusal::Failed("the proxy refused it, or could not connect".to_owned())),
    }
}

/// Reads where a SOCKS 5 client wants to go. It then waits for [`GRANTED`] or [`FORBIDDEN`].
pub(crate) fn accept(mut client: &TcpStream) -> io::Result<Endpoint> {
    let [_version] = read(client)?;
    let _methods = read_with_length(client)?;
    client.write_all(&[VERSION_5, NO_LOGIN])?;
    let [VERSION_5, CONNECT, _] = read(client)? else { return Err(io::Error::other("only TCP is relayed")) };
    read_endpoint(client)
}

fn read_endpoint(stream: &TcpStream) -> io::Result<Endpoint> {
    let host = match read(stream)? {
        [IPV4] => IpAddr::from(read::<4>(stream)?).to_string(),
        [IPV6] => IpAddr::from(read::<16>(stream)?).to_string(),
        [NAME] => String::from_utf8_lossy(&read_with_length(stream)?).into_owned(),
        _ => return Err(io::Error::other("unknown kind of address in SOCKS")),
    };
    Ok(Endpoint::new(&host, u16::from_be_bytes(read(stream)?)))
}

fn read<const N: usize>(mut stream: &TcpStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream
        .read_exact(&mut bytes)
        .map_err(|_| io::Error::other("the SOCKS handshake with the proxy was not completed"))?;
    Ok(bytes)
}

fn read_with_length(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let [length] = read(stream)?;
    let mut bytes = vec![0; length.into()];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn with_length(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let length = u8::try_from(bytes.len()).map_err(|_| io::Error::other("the proxy's login is too long for SOCKS"))?;
    Ok([&[length][..], bytes].concat())
}
