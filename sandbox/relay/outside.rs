//! Connects to allowed hosts, from this machine's network.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use socket2::{Domain, Socket, Type};

use crate::address::PRIVATE;
use crate::bypass;
use crate::error::Refusal;
use crate::lookups::{Lookups, Resolved};
use crate::proxy::{Endpoint, Proxies, Proxy, Tunnel};
use crate::pump::wait;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which the next address is tried as well, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The way to an allowed host.
pub(crate) enum Upstream {
    Connected(TcpStream),
    /// The proxy has refused a tunnel with this status, as most do for all ports but 443.
    HttpOnly {
        proxy: Proxy,
        status: u16,
    },
}

pub(crate) struct Outside {
    proxies: Proxies,
    lookups: Lookups,
}

impl Outside {
    pub(crate) fn new(proxies: Proxies) -> Self {
        Self { proxies, lookups: Lookups::default() }
    }

    pub(crate) fn connect_address(&self, address: SocketAddr) -> Result<Upstream, Refusal> {
        let host = address.ip().to_string();
        match self.proxies.choose(&host, address.port())? {
            Some(proxy) => through_proxy(proxy, &host, address.port()),
            None => Ok(Upstream::Connected(connect_any(&[address])?)),
        }
    }

    /// Connects to an address of `name` that is public, or that `is_allowed` accepts.
    pub(crate) fn connect_name(
        &self,
        name: &str,
        port: u16,
        is_allowed: impl Fn(SocketAddr) -> bool,
    ) -> Result<Upstream, Refusal> {
        let proxy = self.proxies.choose(name, port)?;
        let proxy_resolves = proxy.as_ref().is_some_and(Proxy::resolves_names);
        let resolved = self.lookups.resolve(name, proxy_resolves)?;
        // If the proxy picks the address, every address must be acceptable.
        let usable = usable_addresses(&resolved, port, proxy_resolves, is_allowed)?;
        let unresolved = || Refusal::Failed("the name does not resolve".to_owned());
        match proxy {
            Some(proxy) if proxy_resolves => through_proxy(proxy, name, port),
            Some(proxy) => {
                let address = usable.iter().find(|address| address.is_ipv4()).ok_or_else(unresolved)?;
                through_proxy(proxy, &address.ip().to_string(), port)
            }
            None if usable.is_empty() => Err(unresolved()),
            None => Ok(Upstream::Connected(connect_any(&usable)?)),
        }
    }
}

fn usable_addresses(
    resolved: &[Resolved],
    port: u16,
    needs_all: bool,
    is_allowed: impl Fn(SocketAddr) -> bool,
) -> Result<Vec<SocketAddr>, Refusal> {
    let mut usable = Vec::new();
    let mut reason = None;
    for found in resolved {
        let address = SocketAddr::new(found.address, port);
        match found.class {
            Some(class) if !is_allowed(address) => {
                let may_advise = class == PRIVATE && bypass::kind_of(&found.address.to_string(), Some(port)).is_none();
                let advice =
                    if may_advise { format!(", which needs --allow-host {address} too") } else { String::new() };
                reason.get_or_insert_with(|| format!("resolves to {}, {class}{advice}", found.address));
            }
            _ => usable.push(address),
        }
    }
    match reason {
        Some(reason) if needs_all || usable.is_empty() => Err(Refusal::Denied(reason)),
        _ => Ok(usable),
    }
}

fn through_proxy(proxy: Proxy, host: &str, port: u16) -> Result<Upstream, Refusal> {
    let stream = connect_proxy(&proxy)?;
    Ok(match proxy.tunnel(&stream, &Endpoint::new(host, port))? {
        Tunnel::Open => Upstream::Connected(stream),
        Tunnel::Refused(status) => Upstream::HttpOnly { proxy, status },
    })
}

pub(crate) fn connect_proxy(proxy: &Proxy) -> Result<TcpStream, Refusal> {
    (proxy.endpoint.host.as_str(), proxy.endpoint.port)
        .to_socket_addrs()
        .and_then(|addresses| connect_any(addresses.as_slice()))
        .map_err(|error| Refusal::Failed(format!("cannot reach the proxy: {error}")))
}

/// Returns a blocking connection to the first of `addresses` that answers.
pub(crate) fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut untried = addresses.iter();
    let mut attempts = Vec::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    while Instant::now() < deadline {
        match untried.next().map(|address| start_connecting(*address)) {
            Some(Ok(socket)) => attempts.push(socket),
            Some(Err(error)) => {
                last_error = error;
                continue;
            }
            None if attempts.is_empty() => return Err(last_error),
            None => {}
        }
        let mut polled: Vec<_> = attempts.iter().map(|socket| PollFd::new(socket, PollFlags::OUT)).collect();
        wait(&mut polled, Some(Instant::now() + ATTEMPT_DELAY))?;
        let Some(index) = polled.iter().position(|socket| !socket.revents().is_empty()) else { continue };
        let socket = attempts.remove(index);
        match socket.take_error()? {
            Some(error) => last_error = error,
            None => {
                socket.set_nonblocking(false)?;
                return Ok(socket.into());
            }
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn start_connecting(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::address::internal_class;

    #[test]
    fn an_internal_address_is_used_only_if_it_is_allowed_too() {
        let resolved = [[10, 0, 0, 1], [203, 0, 113, 1]]
            .map(IpAddr::from)
            .map(|address| Resolved { address, class: internal_class(address, &[]) });
        let denied = Err(Refusal::Denied(
            "resolves to 10.0.0.1, a private address, which needs --allow-host 10.0.0.1:80 too".into(),
        ));
        assert_eq!(usable_addresses(&resolved[..1], 80, false, |_| false), denied);
        assert_eq!(usable_addresses(&resolved, 80, true, |_| false), denied);
        assert_eq!(usable_addresses(&resolved, 80, false, |_| false), Ok(vec!["203.0.113.1:80".parse().unwrap()]));
        assert_eq!(usable_addresses(&resolved, 80, true, |_| true).unwrap().len(), 2);
    }
}
