//! Connects to allowed hosts, from this machine's network.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use socket2::{Domain, Socket, Type};

use crate::address::{internal_class, own_addresses};
use crate::error::Refusal;
use crate::proxy::{Proxies, Proxy};
use crate::pump::wait;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which the next address is tried as well, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const CACHE_TIME: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct Resolved {
    address: IpAddr,
    /// See [`internal_class`].
    class: Option<&'static str>,
}

struct Lookup {
    /// Empty if the name does not resolve.
    addresses: Vec<Resolved>,
    time: Instant,
}

pub(crate) struct Outside {
    proxies: Proxies,
    /// Holds only names that have a stand-in address, which bounds it. Each name has its own lock, so that concurrent
    /// connections share one lookup.
    cache: Mutex<HashMap<String, Arc<Mutex<Option<Lookup>>>>>,
}

impl Outside {
    pub fn new(proxies: Proxies) -> Self {
        Self { proxies, cache: Mutex::default() }
    }

    pub fn connect_address(&self, address: SocketAddr) -> Result<TcpStream, Refusal> {
        let host = address.ip().to_string();
        match self.proxies.choose(&host, address.port())? {
            Some(proxy) => through_proxy(&proxy, &host, address.port()),
            None => Ok(connect_any(&[address])?),
        }
    }

    /// Connects to an address of `name` that is public, or that `is_allowed` accepts.
    pub fn connect_name(
        &self,
        name: &str,
        port: u16,
        is_allowed: impl Fn(SocketAddr) -> bool,
    ) -> Result<TcpStream, Refusal> {
        let proxy = self.proxies.choose(name, port)?;
        let resolved = self.resolve(name, proxy.is_some())?;
        // A proxy picks the address itself, so then every address must be acceptable.
        let usable = usable_addresses(&resolved, port, proxy.is_some(), is_allowed)?;
        match proxy {
            Some(proxy) => through_proxy(&proxy, name, port),
            None if usable.is_empty() => Err(Refusal::Failed("the name does not resolve".to_owned())),
            None => Ok(connect_any(&usable)?),
        }
    }

    /// Behind a proxy, public names often do not resolve here, so the failure is cached too.
    fn resolve(&self, name: &str, has_proxy: bool) -> io::Result<Vec<Resolved>> {
        let entry = self.cache.lock().entry(name.to_owned()).or_default().clone();
        let asked = Instant::now();
        let mut entry = entry.lock();
        if let Some(lookup) = &*entry
            && lookup.time.elapsed() < CACHE_TIME
            && (has_proxy || !lookup.addresses.is_empty() || lookup.time > asked)
        {
            return Ok(lookup.addresses.clone());
        }
        let own = own_addresses()?;
        let found = (name, 0).to_socket_addrs().into_iter().flatten().map(|found| found.ip().to_canonical());
        let addresses: Vec<_> =
            found.map(|address| Resolved { address, class: internal_class(address, &own) }).collect();
        *entry = Some(Lookup { addresses: addresses.clone(), time: Instant::now() });
        Ok(addresses)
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
                reason.get_or_insert_with(|| format!("resolves to {}, {class}", found.address));
            }
            _ => usable.push(address),
        }
    }
    match reason {
        Some(reason) if needs_all || usable.is_empty() => Err(Refusal::Denied(reason)),
        _ => Ok(usable),
    }
}

fn through_proxy(proxy: &Proxy, host: &str, port: u16) -> Result<TcpStream, Refusal> {
    let stream = (proxy.host.as_str(), proxy.port)
        .to_socket_addrs()
        .and_then(|addresses| connect_any(addresses.as_slice()))
        .map_err(|error| Refusal::Failed(format!("cannot reach the proxy: {error}")))?;
    proxy.tunnel(&stream, host, port)?;
    Ok(stream)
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
    use super::*;

    #[test]
    fn an_internal_address_is_used_only_if_it_is_allowed_too() {
        let resolved = [[10, 0, 0, 1], [203, 0, 113, 1]]
            .map(IpAddr::from)
            .map(|address| Resolved { address, class: internal_class(address, &[]) });
        let denied = Err(Refusal::Denied("resolves to 10.0.0.1, a private address".into()));
        assert_eq!(usable_addresses(&resolved[..1], 80, false, |_| false), denied);
        assert_eq!(usable_addresses(&resolved, 80, true, |_| false), denied);
        assert_eq!(usable_addresses(&resolved, 80, false, |_| false), Ok(vec!["203.0.113.1:80".parse().unwrap()]));
        assert_eq!(usable_addresses(&resolved, 80, true, |_| true).unwrap().len(), 2);
    }
}
