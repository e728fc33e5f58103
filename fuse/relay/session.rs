//! Serves one accepted connection, on a thread of its own.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::dns;
use crate::error::Refusal;
use crate::events::{Connection, PUBLISHED_HOST, Traffic};
use crate::gateway::{Gateway, LOOPBACK, Route};
use crate::hello::{HTTPS_PORT, HelloCheck};
use crate::outside::{Outside, connect_any};
use crate::pump::{Ending, Flow, Pump, reset_on_close};

/// How long the relay waits for a ClientHello on the HTTPS port before it connects. A denied client then causes no
/// packet outside. A later ClientHello is checked all the same.
const HELLO_WAIT: Duration = Duration::from_millis(100);
const DNS_IDLE_TIME: Duration = Duration::from_secs(10);

/// What all threads of a relay share.
pub(crate) struct Shared {
    pub gateway: Gateway,
    pub outside: Outside,
    pub ending: Ending,
}

pub(crate) fn spawn(shared: &Arc<Shared>, client: TcpStream, route: Route) {
    let event = match &route {
        Route::Resolver => None,
        Route::Name { name, port } => Some(Connection::new(name, Some(*port))),
        Route::Address(address) => Some(Connection::new(&address.ip().to_string(), Some(address.port()))),
        Route::Local(address) => Some(Connection::new("localhost", Some(address.port()))),
        Route::Published(address) => Some(Connection::new(PUBLISHED_HOST, Some(address.port()))),
    };
    let traffic = Arc::new(Traffic::default());
    let Some(id) = shared.gateway.events.open(event, traffic.clone()) else { return reset_on_close(&client) };
    let session = Session { shared: shared.clone(), client, traffic };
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
}

impl Session {
    fn serve(&self, route: Route) -> Result<(), Refusal> {
        let Shared { gateway, outside, ending } = &*self.shared;
        let pump = |inside, outside, flow| Pump { inside, outside, traffic: &self.traffic, ending }.run(flow);
        let server;
        match route {
            Route::Resolver => Ok(self.answer_queries()?),
            Route::Name { name, port } => {
                let mut flow = Flow::new(Some(HelloCheck::new(&name, port)));
                if port == HTTPS_PORT {
                    flow.await_check(&self.client, Instant::now() + HELLO_WAIT)?;
                }
                server = outside.connect_name(&name, port, |address| gateway.allows_internal(address))?;
                pump(&self.client, &server, flow)
            }
            Route::Address(address) => {
                server = outside.connect_address(address)?;
                pump(&self.client, &server, Flow::new(None))
            }
            Route::Local(address) => {
                server = on_either_loopback(address, |address| connect_any(&[address]))?;
                pump(&self.client, &server, Flow::new(None))
            }
            Route::Published(address) => {
                server = on_either_loopback(address, |address| gateway.connect_inside(address))?;
                pump(&server, &self.client, Flow::new(None))
            }
        }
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
