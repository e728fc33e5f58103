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

use crate::bypass;
use crate::dns::Answer;
use crate::error::{Error, Refusal};
use crate::events::{Connection, Events, NOT_ALLOWED};
use crate::monitor::Monitor;
use crate::proxy::Endpoint;
use crate::rules::{Policy, Rule, is_host_name};
use crate::secrets::Interceptor;
use crate::services::Services;
use crate::stand_in::{self, Family, RESOLVER, StandIns};

/// Creates a socket in the sandbox's network namespace.
pub type Inside = Box<dyn Fn(AddressFamily, SocketType) -> io::Result<OwnedFd> + Send + Sync>;

pub(crate) const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const LOCALHOST: &str = "localhost";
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
    /// To the relay's stand-in for the user's proxy, which applies the rules.
    Proxy,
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
    /// The user's proxies. One on this machine is `localhost`.
    proxies: Vec<Endpoint>,
    services: Services,
    pub epoll: OwnedFd,
    pub events: Events,
    pub interceptor: Option<Arc<Interceptor>>,
}

impl Gateway {
    /// Opens the resolver, the published ports, and the listeners for allowed addresses.
    pub(crate) fn open(mut policy: Policy, mut proxies: Vec<Endpoint>, inside: Inside) -> Result<Self, Error> {
        for proxy in &mut proxies {
            if proxy.host.parse().is_ok_and(takes_loopback) {
                proxy.host = LOCALHOST.to_owned();
            }
        }
        let local = policy.local.iter().flat_map(|port| LOOPBACK.map(|address| SocketAddr::new(address, *port)));
        let addresses: Vec<_> = policy.hosts.iter().filter_map(Rule::listen_address).chain(local).collect();
        let publish = std::mem::take(&mut policy.publish);
        let gateway = Self {
            inside,
            policy: RwLock::new(policy),
            stand_ins: Mutex::default(),
            listening: Mutex::default(),
            sources: Mutex::default(),
            proxies,
            services: Services::default(),
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|errno| Error::Start(errno.into()))?,
            events: Events::default(),
            interceptor: None,
        };
        gateway.open_resolver().map_err(|source| Error::Listen { address: RESOLVER, source })?;
        gateway.listen(RESOLVER)?;
        addresses.into_iter().try_for_each(|address| gateway.listen(address))?;
        publish.into_iter().try_for_each(|port| gateway.publish(port))?;
        gateway.listen_for_proxies();
        Ok(gateway)
    }

    /// Listens where a tool would look for the user's proxy, because settings such as a project's `.npmrc` name it too.
    /// A proxy that has a name gets its listener when that is looked up.
    fn listen_for_proxies(&self) {
        if self.policy.read().hosts.is_empty() {
            return;
        }
        // If a rule has taken the port, the rule wins. A tool that is then refused is reported.
        for Endpoint { host, port } in &self.proxies {
            if host == LOCALHOST {
                let _ = self.listen_on_all(&LOOPBACK.map(|address| SocketAddr::new(address, *port)));
            } else if let Ok(address) = host.parse()
                // The listener keeps the command from binding this port on the wildcard address.
                && bypass::PROXY_PORTS.contains(port)
            {
                let _ = self.listen(SocketAddr::new(address, *port));
            }
        }
    }

    pub(crate) fn add(&self, source: Source) -> io::Result<()> {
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

    pub(crate) fn source(&self, key: u64) -> Option<Arc<Source>> {
        self.sources.lock().get(usize::try_from(key).ok()?).cloned()
    }

    pub(crate) fn take_sources(&self) -> Vec<Arc<Source>> {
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
        self.listen_on_all(&[address])
    }

    /// Listens on none of `addresses` if one is in use.
    fn listen_on_all(&self, addresses: &[SocketAddr]) -> Result<(), Error> {
        let mut listening = self.listening.lock();
        let mut bound = Vec::new();
        for &address in addresses.iter().filter(|address| !listening.contains(address)) {
            if takes_loopback(address.ip()) && self.policy.read().publish.contains(&address.port()) {
                return Err(Error::PublishedAndAllowed { port: address.port() });
            }
            match self.bind_inside(address) {
                Ok(listener) => bound.push(listener),
                Err(source) if lacks_ipv6(address, &source) => {}
                Err(source) => return Err(Error::Listen { address, source }),
            }
        }
        for listener in bound {
            self.add(Source::Outbound(listener)).map_err(Error::Start)?;
        }
        listening.extend(addresses);
        Ok(())
    }

    fn bind_inside(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.inside_socket(address, SocketType::STREAM)?;
        // The listener for a range shares its port with those for single addresses.
        socket.set_reuse_port(true)?;
        if address.is_ipv6() {
            // Unlike in IPv4, a local route is not enough to bind an address.
            socket.set_freebind_v6(true)?;
        }
        into_listener(socket, address)
    }

    /// Whether the relay has this port of the sandbox's loopback.
    fn leads_out(&self, port: u16) -> bool {
        self.listening.lock().iter().any(|own| own.port() == port && takes_loopback(own.ip()))
    }

    pub(crate) fn publish(&self, port: u16) -> Result<(), Error> {
        if self.policy.read().publish.contains(&port) {
            return Ok(());
        }
        if self.leads_out(port) {
            return Err(Error::PublishedAndAllowed { port });
        }
        let mut bound = Vec::new();
        for address in LOOPBACK.map(|address| SocketAddr::new(address, port)) {
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, None);
            match socket.and_then(|socket| into_listener(socket, address)) {
                Ok(listener) => bound.push(listener),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(Error::PortTaken { port }),
                Err(source) if lacks_ipv6(address, &source) => {}
                Err(source) => return Err(Error::Publish { port, source }),
            }
        }
        for listener in bound {
            self.add(Source::Published(listener)).map_err(|source| Error::Publish { port, source })?;
        }
        self.policy.write().publish.insert(port);
        Ok(())
    }

    /// Whether to advise publishing a listener of the sandbox. The user's tools must not take it for their proxy.
    pub(crate) fn could_publish(&self, address: SocketAddr) -> bool {
        let port = address.port();
        (LOOPBACK.contains(&address.ip()) || address.ip().is_unspecified())
            && !self.leads_out(port)
            && self.bypass_kind(LOCALHOST, Some(port)).is_none()
            && !self.policy.read().publish.contains(&port)
    }

    pub(crate) fn allow_local(&self, port: u16) -> Result<(), Error> {
        self.listen_on_all(&LOOPBACK.map(|address| SocketAddr::new(address, port)))?;
        self.policy.write().local.insert(port);
        Ok(())
    }

    /// Adds `rules` to the policy.
    pub(crate) fn allow(&self, rules: Vec<Rule>) -> Result<(), Error> {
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
        self.listen_for_proxies();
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
    pub(crate) fn look_up(&self, name: &str, family: Option<Family>) -> Answer {
        let mut ports = self.policy.read().ports_of(name);
        if ports.is_empty() && name.rsplit('.').next() == Some(LOCALHOST) {
            // These names mean loopback (RFC 6761), which is the sandbox's own.
            return match family {
                Some(Family::V4) => Answer::Address(Ipv4Addr::LOCALHOST.into()),
                Some(Family::V6) => Answer::Address(Ipv6Addr::LOCALHOST.into()),
                None => Answer::Empty,
            };
        }
        ports.extend(self.proxies.iter().filter(|proxy| proxy.host == name).map(|proxy| proxy.port));
        if ports.is_empty() {
            // Servers look up the addresses of their clients, which is not an attempt to reach a host.
            if !name.ends_with(".in-addr.arpa") && !name.ends_with(".ip6.arpa") {
                self.report_denial(name, None, NOT_ALLOWED);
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
    pub(crate) fn route(&self, destination: SocketAddr) -> Option<Route> {
        if destination == RESOLVER {
            return Some(Route::Resolver);
        }
        let is_proxy = self.proxies.contains(&Endpoint::new(&self.host_of(destination.ip()), destination.port()));
        self.route_by_rules(destination).or(is_proxy.then_some(Route::Proxy))
    }

    /// Where a request to the stand-in for the user's proxy leads. A denial is reported.
    pub(crate) fn route_for_proxy(&self, target: &Endpoint) -> Option<Route> {
        let Endpoint { host, port } = target;
        let address = if let Ok(address) = host.parse::<IpAddr>() {
            address.to_canonical()
        } else if !is_host_name(host) {
            self.events.deny(host, Some(*port), "not a valid name");
            return None;
        } else {
            let Answer::Address(address) = self.look_up(host, Some(Family::V4)) else { return None };
            address
        };
        let destination = SocketAddr::new(address, *port);
        let route = self.route_by_rules(destination);
        if route.is_none() {
            self.deny(destination, NOT_ALLOWED);
        }
        route
    }

    fn route_by_rules(&self, destination: SocketAddr) -> Option<Route> {
        let name = self.name_of(destination.ip());
        let port = destination.port();
        let policy = self.policy.read();
        match name {
            Some(name) => policy.ports_of(&name).contains(&port).then_some(Route::Name { name, port }),
            None if policy.allows_local(destination) => Some(Route::Local(destination)),
            None => policy.allows_address(destination).then_some(Route::Address(destination)),
        }
    }

    /// Whether an allowed name may lead to `address`, which is not public.
    pub(crate) fn allows_internal(&self, address: SocketAddr) -> bool {
        let policy = self.policy.read();
        policy.allows_address(address) || policy.allows_local(address)
    }

    /// Reports a denial, unless the command only tried to reach a server of its own.
    pub(crate) fn deny(&self, destination: SocketAddr, reason: &str) {
        let host = self.host_of(destination.ip());
        let port = destination.port();
        let is_proxy = self.proxies.contains(&Endpoint::new(&host, port));
        if host != LOCALHOST || is_proxy || reason == NOT_ALLOWED && self.is_unshared_service(port) {
            self.report_denial(&host, Some(port), reason);
        }
    }

    /// Callers advise a rule for [`NOT_ALLOWED`], so a destination that no rule should name gets another reason.
    fn report_denial(&self, host: &str, port: Option<u16>, reason: &str) {
        if let (NOT_ALLOWED, Some(interceptor), Some(port)) = (reason, &self.interceptor, port)
            && let Err(Refusal::Denied(reason)) = interceptor.applies(host, port)
        {
            return self.events.deny(host, Some(port), &reason);
        }
        let Some(kind) = self.bypass_kind(host, port) else { return self.events.deny(host, port, reason) };
        if reason != NOT_ALLOWED {
            return self.events.deny(host, port, reason);
        }
        let mut reason = format!("it seems to be {kind}, which would lead around the rules");
        if kind == bypass::PROXY {
            reason += ". Remove it from the tool's settings, and set HTTPS_PROXY outside the sandbox";
        }
        self.events.deny(host, port, &reason);
    }

    fn bypass_kind(&self, host: &str, port: Option<u16>) -> Option<&'static str> {
        // A proxy has other names and addresses too, so its port is enough unless web servers use that.
        let is_proxy = |proxy: &Endpoint| {
            port == Some(proxy.port) && (proxy.host == host || ![80, 443, 8080].contains(&proxy.port))
        };
        if self.proxies.iter().any(is_proxy) { Some(bypass::PROXY) } else { bypass::kind_of(host, port) }
    }

    /// What the command means by an address.
    fn host_of(&self, address: IpAddr) -> String {
        if stand_in::is_own(address) {
            return LOCALHOST.to_owned();
        }
        self.name_of(address).unwrap_or_else(|| address.to_string())
    }

    fn is_unshared_service(&self, port: u16) -> bool {
        // The relay itself listens on a published port.
        !self.policy.read().publish.contains(&port) && self.services.has(port)
    }

    fn name_of(&self, address: IpAddr) -> Option<String> {
        self.stand_ins.lock().name_of(address).map(str::to_owned)
    }

    pub(crate) fn connect_inside(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let socket = self.inside_socket(address, SocketType::STREAM)?;
        socket.connect_timeout(&address.into(), INSIDE_CONNECT_TIMEOUT)?;
        Ok(socket.into())
    }
}

/// Whether a listener on `address` gets connections to loopback.
fn takes_loopback(address: IpAddr) -> bool {
    address.is_loopback() || address.is_unspecified()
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
