//! Serves one accepted connection, on a thread of its own.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::dns;
use crate::error::Refusal;
use crate::events::{Connection, PUBLISHED_HOST, Traffic};
use crate::gateway::{Gateway, LOOPBACK, Route};
use crate::hello::{HTTPS_PORT, HelloCheck};
use crate::outside::{Outside, Upstream, connect_any, connect_proxy};
use crate::proxy::http::{Head, Request};
use crate::proxy::{Endpoint, Proxy, socks};
use crate::pump::{Ending, Flow, Pump, reset_on_close};
use crate::secrets::Interceptor;
use crate::secrets::exchange::Exchange;

/// How long the relay waits for a ClientHello on the HTTPS port before it connects. A denied client then causes no
/// packet outside. A later ClientHello is checked all the same.
const HELLO_WAIT: Duration = Duration::from_millis(100);
const DNS_IDLE_TIME: Duration = Duration::from_secs(10);
/// How long a client may take to show that it speaks HTTP, once the proxy has refused a tunnel.
const REQUEST_WAIT: Duration = Duration::from_secs(5);
/// The longest silence while a request is forwarded, and until its response starts.
const HTTP_IDLE_TIME: Duration = Duration::from_secs(600);
const HTTP_GRANTED: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";
const HTTP_FORBIDDEN: &[u8] = b"HTTP/1.1 403 Denied by the sandbox\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// What all threads of a relay share.
pub(crate) struct Shared {
    pub gateway: Gateway,
    pub outside: Outside,
    pub ending: Ending,
}

/// `request` is what the client has sent to the stand-in for the user's proxy, unless it has asked for a tunnel.
pub(crate) fn spawn(shared: &Arc<Shared>, client: TcpStream, route: Route, request: Option<Request>) {
    let target = match &route {
        Route::Resolver | Route::Proxy => None,
        Route::Name { name, port } => Some(Endpoint::new(name, *port)),
        Route::Address(address) => Some(Endpoint::new(&address.ip().to_string(), address.port())),
        Route::Local(address) => Some(Endpoint::new("localhost", address.port())),
        Route::Published(address) => Some(Endpoint::new(PUBLISHED_HOST, address.port())),
    };
    let event = target.map(|target| Connection::new(&target.host, Some(target.port)));
    let traffic = Arc::new(Traffic::default());
    let Some(id) = shared.gateway.events.open(event, traffic.clone()) else { return reset_on_close(&client) };
    let session = Session { shared: shared.clone(), client, traffic, request };
    let spawned = std::thread::Builder::new().name("relay-connection".into()).spawn(move || {
        let refusal = session.serve(route).err();
        if refusal.is_some() {
            reset_on_close(&session.client);
        }
        session.shared.gateway.events.close(id, refusal);
    });
    if let Err(error) = spawned {
        shared.gateway.events.close(id, Some(error.into()));
    }
}

struct Session {
    shared: Arc<Shared>,
    client: TcpStream,
    traffic: Arc<Traffic>,
    request: Option<Request>,
}

impl Session {
    fn serve(&self, route: Route) -> Result<(), Refusal> {
        let Shared { gateway, outside, .. } = &*self.shared;
        match route {
            Route::Resolver => Ok(self.answer_queries()?),
            Route::Proxy => {
                let result = self.answer_as_proxy();
                // Programs connect and leave in order to see whether a proxy is there.
                if let Err(error) = &result
                    && error.kind() != io::ErrorKind::UnexpectedEof
                {
                    gateway.deny(self.client.local_addr()?, &error.to_string());
                }
                Ok(result?)
            }
            Route::Name { name, port } => {
                if let Some(interceptor) = &gateway.interceptor
                    && interceptor.applies(&name, port)?
                {
                    return self.intercept(interceptor, &name, port);
                }
                let mut flow = Flow::new(Some(HelloCheck::new(&name, port)));
                if port == HTTPS_PORT && self.request.is_none() {
                    flow.await_check(&self.client, Instant::now() + HELLO_WAIT)?;
                }
                let upstream = outside.connect_name(&name, port, |address| gateway.allows_internal(address))?;
                self.carry(upstream, &Endpoint::new(&name, port), flow)
            }
            Route::Address(address) => {
                let target = Endpoint::new(&address.ip().to_string(), address.port());
                self.carry(outside.connect_address(address)?, &target, Flow::new(None))
            }
            Route::Local(address) => {
                let server = on_either_loopback(address, |address| connect_any(&[address]))?;
                self.carry(Upstream::Connected(server), &Endpoint::new("localhost", address.port()), Flow::new(None))
            }
            Route::Published(address) => {
                let server = on_either_loopback(address, |address| gateway.connect_inside(address))?;
                self.pump(&server, &self.client, Flow::new(None))
            }
        }
    }

    fn intercept(&self, interceptor: &Interceptor, name: &str, port: u16) -> Result<(), Refusal> {
        let Shared { gateway, outside, .. } = &*self.shared;
        if self.request.is_some() {
            return Err(Refusal::Denied("it has a secret, and takes no plain HTTP".to_owned()));
        }
        let connect = &|| match outside.connect_name(name, port, |address| gateway.allows_internal(address))? {
            Upstream::Connected(server) => Ok(server),
            Upstream::HttpOnly { status, .. } => Err(refused_by_proxy(status)),
        };
        let target = Endpoint::new(name, port);
        let exchange = Exchange { interceptor, target, connect, events: &gateway.events, traffic: &self.traffic };
        Ok(exchange.serve(self.client.try_clone()?)?)
    }

    fn pump(&self, inside: &TcpStream, outside: &TcpStream, outbound: Flow) -> Result<(), Refusal> {
        Pump { inside, outside, traffic: &self.traffic, ending: &self.shared.ending }.run(outbound)
    }

    /// Passes on the client's bytes, or if either side speaks to a proxy without a tunnel, its one request.
    fn carry(&self, upstream: Upstream, target: &Endpoint, flow: Flow) -> Result<(), Refusal> {
        match (upstream, &self.request) {
            (Upstream::Connected(server), None) => self.pump(&self.client, &server, flow),
            (Upstream::Connected(server), Some(request)) => self.forward(request, target, &server, None),
            (Upstream::HttpOnly { status, .. }, _) if target.port == HTTPS_PORT => Err(refused_by_proxy(status)),
            (Upstream::HttpOnly { proxy, .. }, Some(request)) => {
                self.forward(request, target, &connect_proxy(&proxy)?, Some(&proxy))
            }
            (Upstream::HttpOnly { proxy, status }, None) => {
                self.client.set_read_timeout(Some(REQUEST_WAIT))?;
                let request = Request::read(&self.client).map_err(|_| refused_by_proxy(status))?;
                self.forward(&request, target, &connect_proxy(&proxy)?, Some(&proxy))
            }
        }
    }

    /// Sends one request to `server`, which is `proxy` or else `target`, and passes the response back.
    fn forward(
        &self,
        request: &Request,
        target: &Endpoint,
        server: &TcpStream,
        proxy: Option<&Proxy>,
    ) -> Result<(), Refusal> {
        let mut client = &self.client;
        for stream in [client, server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(HTTP_IDLE_TIME))?;
            stream.set_write_timeout(Some(HTTP_IDLE_TIME))?;
        }
        if request.expects_continue() {
            client.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        request.send(
            target,
            proxy.map(Proxy::headers).as_deref(),
            client,
            Counted { server, traffic: &self.traffic },
        )?;
        let head = loop {
            let head = Head::read(server).map_err(|_| Refusal::Failed("there was no answer in HTTP".to_owned()))?;
            if (100..=199).contains(&head.status) {
                continue;
            }
            // A proxy's error page may quote the request, with the proxy's password.
            if head.status == 407 || head.has("x-squid-error") {
                return Err(refused_by_proxy(head.status));
            }
            break head.encode_as_last();
        };
        client.write_all(&head)?;
        self.traffic.received_bytes.fetch_add(head.len() as u64, Ordering::Relaxed);
        self.pump(client, server, Flow::finished())
    }

    /// Stands in for the user's proxy, and treats the destination as if the client had connected to it directly.
    fn answer_as_proxy(&self) -> io::Result<()> {
        let mut client = &self.client;
        client.set_read_timeout(Some(HTTP_IDLE_TIME))?;
        let mut first = [0];
        client.peek(&mut first)?;
        let is_socks = first == [socks::VERSION_5];
        let mut plain_request = None;
        let target = if is_socks {
            socks::accept(client)?
        } else {
            let request = Request::read(client)?;
            let target =
                request.target.clone().ok_or_else(|| io::Error::other("the request to the proxy names no host"))?;
            if !request.is_for_tunnel() {
                plain_request = Some(request);
            }
            target
        };
        let Some(route) = self.shared.gateway.route_for_proxy(&target) else {
            return client.write_all(if is_socks { socks::FORBIDDEN } else { HTTP_FORBIDDEN });
        };
        if plain_request.is_none() {
            client.write_all(if is_socks { socks::GRANTED } else { HTTP_GRANTED })?;
        }
        spawn(&self.shared, client.try_clone()?, route, plain_request);
        Ok(())
    }

    /// Serves DNS over TCP, where each message follows its length.
    fn answer_queries(&self) -> io::Result<()> {
        let mut client = &self.client;
        client.set_nodelay(true)?;
        client.set_read_timeout(Some(DNS_IDLE_TIME))?;
        client.set_write_timeout(Some(DNS_IDLE_TIME))?;
        while self.shared.ending.deadline().is_none() {
            let mut length = [0; 2];
            if client.read_exact(&mut length).is_err() {
                break;
            }
            let mut query = vec![0; u16::from_be_bytes(length).into()];
            client.read_exact(&mut query)?;
            let Some(reply) = dns::reply(&query, |name, family| self.shared.gateway.look_up(name, family)) else {
                break;
            };
            client.write_all(&[&(reply.len() as u16).to_be_bytes()[..], &reply].concat())?;
        }
        Ok(())
    }
}

/// Counts bytes as they leave, so that the log also has those of an upload that is cut short.
struct Counted<'a> {
    server: &'a TcpStream,
    traffic: &'a Traffic,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.server.write(bytes)?;
        self.traffic.sent_bytes.fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn refused_by_proxy(status: u16) -> Refusal {
    Refusal::Failed(format!("the proxy answered with status {status}"))
}

/// Tries the loopback address of the client's family and then the other, because servers often listen on only one.
fn on_either_loopback(
    address: SocketAddr,
    connect: impl Fn(SocketAddr) -> io::Result<TcpStream>,
) -> io::Result<TcpStream> {
    let mut addresses = LOOPBACK.map(|loopback| SocketAddr::new(loopback, address.port()));
    if address.is_ipv6() {
        addresses.reverse();
    }
    let [first, second] = addresses;
    connect(first).or_else(|error| connect(second).map_err(|_| error))
}
