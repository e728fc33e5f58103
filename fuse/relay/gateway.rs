//! Keeps the sandbox's listeners in line with the rules, and says where a connection leads.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustix::event::epoll;
use rustix::net::{AddressFamily, SocketType};
use socket2::{Domain, Socket, Type};

use crate::dns::Answer;
use crate::error::{Error, Refusal};
use crate::events::{Connection, Events, NOT_ALLOWED};
use crate::monitor::Monitor;
use crate::rules::{Policy, Rule};
use crate::services::Services;
use crate::stand_in::{self, Family, RESOLVER, StandIns};

/// Creates a socket in the sandbox's network namespace.
pub type Inside = Box<dyn Fn(AddressFamily, SocketType) -> io::Result<OwnedFd> + Send + Sync>;

pub(crate) const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const BACKLOG: i32 = 4096;
const INSIDE_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A socket that the server waits on.
pub(crate) enum Source {
    Resolver(UdpSocket),
    Monitor(Monitor),
    /// A listener in the sandbox.
    Outbound(TcpListener),
    /// A listener on this machine's loopback.
    Published(TcpListener),
}

/// Where an accepted connection leads.
pub(crate) enum Route {
    Resolver,
    Name {
        name: String,
        port: u16,
    },
    Address(SocketAddr),
    /// To this machine's loopback.
    Local(SocketAddr),
    /// To the sandbox's loopback.
    Published(SocketAddr),
}

pub(crate) struct Gateway {
    inside: Inside,
    policy: RwLock<Policy>,
    stand_ins: Mutex<StandIns>,
    /// The addresses that have a listener in the sandbox.
    listening: Mutex<HashSet<SocketAddr>>,
    /// Indexed by their keys in `epoll`.
    sources: Mutex<Vec<Arc<Source>>>,
    services: Services,
    pub epoll: OwnedFd,
    pub events: Events,
}

impl Gateway {
    /// Opens the resolver, the published ports, and the listeners for allowed addresses.
    pub fn open(policy: Policy, inside: Inside) -> Result<Self, Error> {
        let local = policy.local.iter().flat_map(|port| LOOPBACK.map(|address| SocketAddr::new(address, *port)));
        let addresses: Vec<_> = policy.hosts.iter().filter_map(Rule::listen_address).chain(local).collect();
        let publish = policy.publish.clone();
        let gateway = Self {
            inside,
            policy: RwLock::new(policy),
            stand_ins: Mutex::default(),
            listening: Mutex::default(),
            sources: Mutex::default(),
            services: Services::default(),
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|errno| Error::Start(errno.into()))?,
            events: Events::default(),
        };
        gateway.open_resolver().map_err(|source| Error::Listen { address: RESOLVER, source })?;
        gateway.listen(RESOLVER)?;
        addresses.into_iter().try_for_each(|address| gateway.listen(address))?;
        publish.into_iter().try_for_each(|port| gateway.publish(port))?;
        Ok(gateway)
    }

    pub fn add(&self, source: Source) -> io::Result<()> {
        let socket = match &source {
            Source::Resolver(socket) => socket.as_fd(),
            Source::Monitor(monitor) => monitor.socket.as_fd(),
            Source::Outbound(listener) | Source::Published(listener) => listener.as_fd(),
        };
        let mut sources = self.sources.lock();
        epoll::add(&self.epoll, socket, epoll::EventData::new_u64(sources.len() as u64), epoll::EventFlags::IN)?;
        sources.push(Arc::new(source));
        Ok(())
    }

    pub fn source(&self, key: u64) -> Option<Arc<Source>> {
        self.sources.lock().get(usize::try_from(key).ok()?).cloned()
    }

    pub fn take_sources(&self) -> Vec<Arc<Source>> {
        std::mem::take(&mut self.sources.lock())
    }

    fn inside_socket(&self, address: SocketAddr, kind: SocketType) -> io::Result<Socket> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        (self.inside)(family, kind).map(Socket::from)
    }

    fn open_resolver(&self) -> io::Result<()> {
        let socket = self.inside_socket(RESOLVER, SocketType::DGRAM)?;
        socket.set_nonblocking(true)?;
        socket.set_recv_buffer_size(1 << 20)?;
        socket.bind(&RESOLVER.into())?;
        self.add(Source::Resolver(socket.into()))
    }

    /// Listens on `address` in the sandbox, unless that is done already or IPv6 is absent.
    fn listen(&self, address: SocketAddr) -> Result<(), Error> {
        let takes_loopback = address.ip().is_loopback() || address.ip().is_unspecified();
        if takes_loopback && self.policy.read().publish.contains(&address.port()) {
            return Err(Error::PublishedAndAllowed { port: address.port() });
        }
        let mut listening = self.listening.lock();
        if listening.contains(&address) {
            return Ok(());
        }
        let result = self.inside_socket(address, SocketType::STREAM).and_then(|socket| {
            // The listener for a range shares its port with those for single addresses.
            socket.set_reuse_port(true)?;
            if address.is_ipv6() {
                // Unlike in IPv4, a local route is not enough to bind an address.
                socket.set_freebind_v6(true)?;
            }
            self.add(Source::Outbound(into_listener(socket, address)?))
        });
        match result {
            Err(source) if !lacks_ipv6(address, &source) => return Err(Error::Listen { address, source }),
            _ => listening.insert(address),
        };
        Ok(())
    }

    fn publish(&self, port: u16) -> Result<(), Error> {
        for address in LOOPBACK.map(|address| SocketAddr::new(address, port)) {
            let result = Socket::new(Domain::for_address(address), Type::STREAM, None)
                .and_then(|socket| self.add(Source::Published(into_listener(socket, address)?)));
            match result {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(Error::PortTaken { port }),
                Err(source) if !lacks_ipv6(address, &source) => return Err(Error::Publish { port, source }),
                _ => {}
            }
        }
        Ok(())
    }

    /// Adds `rules` to the policy.
    pub fn allow(&self, rules: Vec<Rule>) -> Result<(), Error> {
        rules.iter().filter_map(Rule::listen_address).try_for_each(|address| self.listen(address))?;
        let added = Policy { hosts: rules.iter().cloned().collect(), ..Policy::default() };
        self.policy.write().hosts.extend(rules);
        // The command may have cached a stand-in address, and then connects without another query.
        for family in [Family::V4, Family::V6] {
            let known: Vec<_> =
                self.stand_ins.lock().iter(family).map(|(name, address)| (name.to_owned(), address)).collect();
            for (name, address) in known {
                self.listen_for_name(&name, address, added.ports_of(&name));
            }
        }
        Ok(())
    }

    fn listen_for_name(&self, name: &str, address: IpAddr, ports: impl IntoIterator<Item = u16>) {
        for port in ports {
            // Usually a server of the command has the port on all addresses. The name's other ports still work.
            if let Err(error) = self.listen(SocketAddr::new(address, port)) {
                self.events.push(Connection::new(name, Some(port)).refused(Refusal::Failed(error.to_string())));
            }
        }
    }

    /// Answers a DNS query. When it returns an address, the listeners for it are ready.
    pub fn look_up(&self, name: &str, family: Option<Family>) -> Answer {
        let ports = self.policy.read().ports_of(name);
        if ports.is_empty() {
            // Servers look up the addresses of their clients, which is not an attempt to reach a host.
            if !name.ends_with(".in-addr.arpa") && !name.ends_with(".ip6.arpa") {
                self.events.deny(name, None, NOT_ALLOWED);
            }
            return Answer::NoSuchName;
        }
        let Some(family) = family else { return Answer::Empty };
        let Some(address) = self.stand_ins.lock().assign(name, family) else {
            self.events.deny(name, None, "too many names");
            return Answer::NoSuchName;
        };
        self.listen_for_name(name, address, ports);
        Answer::Address(address)
    }

    /// Where the command's connection to `destination` leads, if the rules allow it.
    pub fn route(&self, destination: SocketAddr) -> Option<Route> {
        let name = self.name_of(destination.ip());
        let port = destination.port();
        let policy = self.policy.read();
        match name {
            Some(name) => policy.ports_of(&name).contains(&port).then_some(Route::Name { name, port }),
            None if destination == RESOLVER => Some(Route::Resolver),
            None if policy.allows_local(destination) => Some(Route::Local(destination)),
            None => policy.allows_address(destination).then_some(Route::Address(destination)),
        }
    }

    /// Whether an allowed name may lead to `address`, which is not public.
    pub fn allows_internal(&self, address: SocketAddr) -> bool {
        let policy = self.policy.read();
        policy.allows_address(address) || policy.allows_local(address)
    }

    /// Reports a denial, unless the command only tried to reach a server of its own.
    pub fn deny(&self, destination: SocketAddr, reason: &str) {
        if !stand_in::is_own(destination.ip()) {
            let host = self.name_of(destination.ip()).unwrap_or_else(|| destination.ip().to_string());
            self.events.deny(&host, Some(destination.port()), reason);
        } else if reason == NOT_ALLOWED && self.is_unshared_service(destination.port()) {
            self.events.deny("localhost", Some(destination.port()), reason);
        }
    }

    fn is_unshared_service(&self, port: u16) -> bool {
        // The relay itself listens on a published port.
        !self.policy.read().publish.contains(&port) && self.services.has(port)
    }

    fn name_of(&self, address: IpAddr) -> Option<String> {
        self.stand_ins.lock().name_of(address).map(str::to_owned)
    }

    pub fn connect_inside(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = self.inside_socket(address, SocketType::STREAM)?;
        socket.connect_timeout(&address.into(), INSIDE_CONNECT_TIMEOUT)?;
        Ok(socket.into())
    }
}

fn into_listener(socket: Socket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn lacks_ipv6(address: SocketAddr, error: &io::Error) -> bool {
    address.is_ipv6() && matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL))
}
