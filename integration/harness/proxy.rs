//! A TCP proxy that cuts, stalls and delays connections.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::failure::Check;

/// The most bytes that are read at a time.
const PIECE_BYTES: usize = 256 << 10;
/// The most chunks in flight in one direction of a connection.
const MAX_PIECES: usize = 1024;

/// The state of the network.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Link {
    /// All traffic passes.
    #[default]
    Up,
    /// Connections are closed, and so are new ones.
    Down,
    /// Connections stay open, but their traffic is held back.
    Stalled,
    /// Requests reach the server, but its replies are held back. A cut then loses them.
    RepliesStalled,
}

/// A proxy on a free loopback port. Dropping it closes all connections.
pub struct Proxy {
    address: String,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    link: Link,
    one_way: Duration,
    sockets: Vec<Weak<TcpStream>>,
    accepted: usize,
    cuts: usize,
    is_over: bool,
}

impl Proxy {
    /// Starts a proxy for the server at `HOST:PORT`.
    pub fn start(server: &str) -> Check<Proxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let proxy = Proxy { address: listener.local_addr()?.to_string(), shared: Arc::default() };
        let (shared, server) = (proxy.shared.clone(), server.to_owned());
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !shared.lock().is_over).flatten() {
                // If the server is away, the client sees its connection close.
                let _ = shared.connect(client, &server);
            }
        });
        Ok(proxy)
    }

    /// The address for clients, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Changes the state of the network, for existing connections too.
    pub fn set(&self, link: Link) {
        self.shared.lock().link = link;
        if link == Link::Down {
            self.cut();
        }
        self.shared.changed.notify_all();
    }

    /// Closes the existing connections, and discards what they have on the way.
    pub fn cut(&self) {
        let mut state = self.shared.lock();
        state.cuts += 1;
        for socket in state.sockets.drain(..).filter_map(|socket| socket.upgrade()) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        self.shared.changed.notify_all();
    }

    /// Delays each direction by half of `round_trip`, without limiting the bandwidth.
    pub fn delay(&self, round_trip: Duration) {
        self.shared.lock().one_way = round_trip / 2;
    }

    /// How many connections it has passed on so far.
    pub fn connections(&self) -> usize {
        self.shared.lock().accepted
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.lock().is_over = true;
        self.set(Link::Down);
        // Wakes the accepting thread.
        let _ = TcpStream::connect(&self.address);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(self: &Arc<Self>, client: TcpStream, server: &str) -> io::Result<()> {
        let mut state = self.lock();
        if state.link == Link::Down {
            return Ok(());
        }
        let (client, server) = (Arc::new(client), Arc::new(TcpStream::connect(server)?));
        state.accepted += 1;
        state.sockets.retain(|socket| socket.strong_count() > 0);
        for (from, to, held_by) in [(&client, &server, Link::Stalled), (&server, &client, Link::RepliesStalled)] {
            from.set_nodelay(true)?;
            state.sockets.push(Arc::downgrade(from));
            self.forward(from.clone(), to.clone(), held_by, state.cuts);
        }
        Ok(())
    }

    /// Forwards one direction of a connection that was made after `cuts` cuts.
    fn forward(self: &Arc<Self>, from: Arc<TcpStream>, to: Arc<TcpStream>, held_by: Link, cuts: usize) {
        let (sender, pieces) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_PIECES);
        let shared = self.clone();
        thread::spawn(move || {
            let mut buffer = vec![0; PIECE_BYTES];
            loop {
                // An empty piece stands for the end, which is held back like any other.
                let count = (&*from).read(&mut buffer).unwrap_or(0);
                let due = Instant::now() + shared.lock().one_way;
                if sender.send((due, buffer.get(..count).unwrap_or_default().to_vec())).is_err() || count == 0 {
                    return;
                }
            }
        });
        let shared = self.clone();
        thread::spawn(move || {
            for (due, piece) in pieces {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let is_held = |state: &mut State| state.cuts == cuts && [Link::Stalled, held_by].contains(&state.link);
                drop(shared.changed.wait_while(shared.lock(), is_held));
                if (&*to).write_all(&piece).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_keeps_traffic_and_a_cut_loses_it() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Proxy::start(&listener.local_addr().unwrap().to_string()).unwrap();
        let mut client = TcpStream::connect(proxy.address()).unwrap();
        let (mut server, mut byte) = (listener.accept().unwrap().0, [0]);

        let start = Instant::now();
        proxy.delay(Duration::from_millis(40));
        proxy.set(Link::Stalled);
        client.write_all(b"a").unwrap();
        proxy.set(Link::RepliesStalled);
        server.read_exact(&mut byte).unwrap();
        assert!(byte == *b"a" && start.elapsed() >= Duration::from_millis(20));

        server.write_all(b"b").unwrap();
        proxy.cut();
        assert_eq!(client.read(&mut byte).unwrap_or(0), 0);
        assert_eq!(proxy.connections(), 1);
    }
}
