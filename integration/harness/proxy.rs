//! A TCP proxy that cuts, stalls, delays, throttles and corrupts connections.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::failure::Check;

/// The most bytes that are read at a time.
const PIECE_BYTES: usize = 256 << 10;
/// The most bytes that are read at a time on a link that acts on each piece.
const SMALL_PIECE_BYTES: usize = 16 << 10;
/// The smallest piece that is corrupted. Smaller ones are headers, not content.
const MIN_CORRUPTED_BYTES: usize = 1024;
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
    /// Each direction of each connection is limited to this many bytes per second.
    Slow(u64),
    /// All requests together are limited to this many bytes per second.
    SlowUplink(u64),
    /// One bit is flipped in each large piece of a reply.
    Corrupting,
    /// Each connection is closed after this many bytes of replies.
    Truncating(u64),
}

/// Sees all that the client of one connection sends.
pub type Observer = Box<dyn FnMut(&[u8]) + Send>;

/// A proxy on a free loopback port. Dropping it closes all connections.
pub struct Proxy {
    address: String,
    listener: TcpListener,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// When the slow uplink has carried all that it was given.
    uplink_free_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct State {
    server: String,
    new_observer: Option<Box<dyn Fn() -> Observer + Send>>,
    link: Link,
    one_way: Duration,
    sockets: Vec<Weak<TcpStream>>,
    accepted: usize,
    pieces_sent: usize,
    cuts: usize,
    is_over: bool,
}

/// One direction of a connection.
struct Flow {
    from: Arc<TcpStream>,
    to: Arc<TcpStream>,
    is_reply: bool,
    observer: Option<Observer>,
    /// The number of cuts before the connection was made.
    cuts: usize,
}

/// Bytes on their way. An empty piece stands for the end, which is held back like any other.
struct Piece {
    due: Instant,
    bytes: Vec<u8>,
}

impl Proxy {
    /// Starts a proxy for the server at `HOST:PORT`.
    pub fn start(server: &str) -> Check<Proxy> {
        Proxy::on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, server)
    }

    /// Starts a proxy that accepts the clients of `listener`, which may be in another network namespace.
    pub fn on(listener: TcpListener, server: &str) -> Check<Proxy> {
        let address = listener.local_addr()?.to_string();
        let proxy = Proxy { address, listener: listener.try_clone()?, shared: Arc::default() };
        proxy.redirect(server);
        let shared = proxy.shared.clone();
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !shared.lock().is_over).flatten() {
                // If the server is away, the client sees its connection close.
                let _ = shared.connect(client);
            }
        });
        Ok(proxy)
    }

    /// The address for clients, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Passes new connections to another server.
    pub fn redirect(&self, server: &str) {
        server.clone_into(&mut self.shared.lock().server);
    }

    /// Gives each new connection an observer.
    pub fn observe(&self, new_observer: impl Fn() -> Observer + Send + 'static) {
        self.shared.lock().new_observer = Some(Box::new(new_observer));
    }

    /// Changes the state of the network, for existing connections too.
    pub fn set(&self, link: Link) {
        let mut state = self.shared.lock();
        state.link = link;
        if link == Link::Down {
            state.cut();
        }
        self.shared.changed.notify_all();
    }

    /// Closes the existing connections, and discards what they have on the way.
    pub fn cut(&self) {
        self.shared.lock().cut();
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

    /// How often clients have sent something so far.
    pub fn pieces_sent(&self) -> usize {
        self.shared.lock().pieces_sent
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.lock().is_over = true;
        self.set(Link::Down);
        // Wakes the accepting thread.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Read);
    }
}

impl State {
    fn cut(&mut self) {
        self.cuts += 1;
        for socket in self.sockets.drain(..).filter_map(|socket| socket.upgrade()) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(self: &Arc<Self>, client: TcpStream) -> io::Result<()> {
        let mut state = self.lock();
        if state.link == Link::Down {
            return Ok(());
        }
        let client = Arc::new(client);
        let server = Arc::new(TcpStream::connect(&state.server)?);
        state.accepted += 1;
        state.sockets.retain(|socket| socket.strong_count() > 0);
        for socket in [&client, &server] {
            socket.set_nodelay(true)?;
            state.sockets.push(Arc::downgrade(socket));
        }
        let observer = state.new_observer.as_ref().map(|new_observer| new_observer());
        let cuts = state.cuts;
        self.forward(Flow { from: client.clone(), to: server.clone(), is_reply: false, observer, cuts });
        self.forward(Flow { from: server, to: client, is_reply: true, observer: None, cuts });
        Ok(())
    }

    /// Starts a thread that receives and one that delivers, so that a delay does not limit the bandwidth.
    fn forward(self: &Arc<Self>, flow: Flow) {
        let (sender, pieces) = mpsc::sync_channel::<Piece>(MAX_PIECES);
        let to = flow.to.clone();
        let cuts = flow.cuts;
        let held_by = if flow.is_reply { Link::RepliesStalled } else { Link::Stalled };
        let shared = self.clone();
        thread::spawn(move || shared.receive(flow, &sender));
        let shared = self.clone();
        thread::spawn(move || {
            for piece in pieces {
                thread::sleep(piece.due.saturating_duration_since(Instant::now()));
                let is_held = |state: &mut State| state.cuts == cuts && [Link::Stalled, held_by].contains(&state.link);
                drop(shared.changed.wait_while(shared.lock(), is_held));
                if (&*to).write_all(&piece.bytes).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }

    fn take_uplink(&self, bytes: u64, rate: u64) {
        let now = Instant::now();
        let mut free_at = self.uplink_free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let end = free_at.unwrap_or(now).max(now) + Duration::from_micros(bytes * 1_000_000 / rate.max(1));
        *free_at = Some(end);
        drop(free_at);
        thread::sleep(end - now);
    }

    fn receive(&self, mut flow: Flow, sender: &mpsc::SyncSender<Piece>) {
        let mut buffer = vec![0; PIECE_BYTES];
        let mut total_bytes = 0;
        loop {
            let is_small = matches!(
                self.lock().link,
                Link::Slow(_) | Link::SlowUplink(_) | Link::Corrupting | Link::Truncating(_)
            );
            let limit = if is_small { SMALL_PIECE_BYTES } else { PIECE_BYTES };
            let count = (&*flow.from).read(buffer.get_mut(..limit).unwrap_or_default()).unwrap_or(0);
            let mut bytes = buffer.get(..count).unwrap_or_default().to_vec();
            total_bytes += count as u64;
            let mut state = self.lock();
            state.pieces_sent += usize::from(!flow.is_reply && count > 0);
            let link = state.link;
            let due = Instant::now() + state.one_way;
            drop(state);
            match link {
                // Waiting here, before the queue, gives the sender backpressure.
                Link::Slow(rate) => thread::sleep(Duration::from_micros(count as u64 * 1_000_000 / rate.max(1))),
                Link::SlowUplink(rate) if !flow.is_reply => self.take_uplink(count as u64, rate),
                Link::Corrupting if flow.is_reply && count >= MIN_CORRUPTED_BYTES => {
                    if let Some(byte) = bytes.last_mut() {
                        *byte ^= 0x10;
                    }
                }
                Link::Truncating(most) if flow.is_reply && total_bytes > most => bytes.clear(),
                _ => {}
            }
            if let Some(observer) = &mut flow.observer {
                observer(&bytes);
            }
            let is_last = bytes.is_empty();
            if sender.send(Piece { due, bytes }).is_err() || is_last {
                return;
            }
        }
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

    fn start_echo_server() -> String {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                thread::spawn(move || {
                    let mut buffer = [0; 4096];
                    while let Ok(count @ 1..) = client.read(&mut buffer) {
                        let _ = client.write_all(&buffer[..count]);
                    }
                });
            }
        });
        address
    }

    fn ask(proxy: &Proxy, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(proxy.address())?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.write_all(bytes)?;
        let mut reply = vec![0; bytes.len()];
        stream.read_exact(&mut reply)?;
        Ok(reply)
    }

    #[test]
    fn each_fault_has_its_effect() {
        let proxy = Proxy::start(&start_echo_server()).unwrap();
        let bytes = vec![b'x'; 2000];
        assert_eq!(ask(&proxy, &bytes).unwrap(), bytes);
        proxy.set(Link::Corrupting);
        assert_ne!(ask(&proxy, &bytes).unwrap(), bytes);
        assert_eq!(ask(&proxy, b"short").unwrap(), b"short");
        proxy.set(Link::Truncating(1000));
        assert!(ask(&proxy, &bytes).is_err());
        proxy.set(Link::Down);
        assert!(ask(&proxy, b"x").is_err());

        proxy.set(Link::Up);
        let (sender, seen) = mpsc::channel();
        proxy.observe(move || {
            let sender = sender.clone();
            Box::new(move |bytes: &[u8]| drop(sender.send(bytes.to_vec())))
        });
        assert_eq!(ask(&proxy, b"y").unwrap(), b"y");
        assert_eq!(seen.recv().unwrap(), b"y");
    }
}
