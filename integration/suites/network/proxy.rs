//! A TCP proxy in front of the S3 server that injects network faults and counts requests.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::requests::{Counter, Requests};
use nexus_harness::failure::Check;

/// The most bytes that are forwarded at a time.
const STEP: usize = 16 << 10;
/// How often a stalled connection checks whether the fault has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The smallest piece of a response that is corrupted. Smaller ones are metadata, not object content.
const MIN_CHANGED: usize = 1024;

/// The state of the network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// All traffic passes.
    Normal,
    /// Connections are closed and refused.
    Unreachable,
    /// Connections are accepted, but no traffic passes.
    Stalled,
    /// Each direction of each connection is limited to this many bytes per second.
    Slow(u64),
    /// One bit is flipped in each large piece of a response.
    Corrupting,
    /// Each connection is closed after this many bytes of responses.
    Truncating(u64),
}

/// The proxy. Dropping it closes all connections.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    server: SocketAddr,
    condition: Mutex<Condition>,
    requests: Mutex<Requests>,
    connections: Mutex<Vec<TcpStream>>,
    over: AtomicBool,
}

impl Proxy {
    /// Starts a proxy for `server` on a free port.
    pub fn start(server: SocketAddr) -> Check<Proxy> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            server,
            condition: Mutex::new(Condition::Normal),
            requests: Mutex::default(),
            connections: Mutex::default(),
            over: AtomicBool::new(false),
        });
        let accepting = shared.clone();
        let thread = std::thread::spawn(move || accepting.accept_all(&listener));
        Ok(Proxy { address, shared, thread: Some(thread) })
    }

    /// The URL for `--endpoint`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Changes the state of the network, for existing connections too.
    pub fn set(&self, condition: Condition) {
        *lock(&self.shared.condition) = condition;
        if condition == Condition::Unreachable {
            self.shared.cut_all();
        }
    }

    /// The requests that have passed so far.
    pub fn requests(&self) -> Requests {
        *lock(&self.shared.requests)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::SeqCst);
        self.shared.cut_all();
        // Wakes the accepting thread.
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn accept_all(self: Arc<Self>, listener: &TcpListener) {
        for client in listener.incoming() {
            if self.over.load(Ordering::SeqCst) {
                return;
            }
            let Ok(client) = client else { continue };
            if self.condition() == Condition::Unreachable {
                let _ = client.shutdown(Shutdown::Both);
                continue;
            }
            let shared = self.clone();
            std::thread::spawn(move || {
                // The daemon has to cope with a failed connection.
                let _ = shared.connect(client);
            });
        }
    }

    fn connect(self: &Arc<Self>, client: TcpStream) -> std::io::Result<()> {
        let server = TcpStream::connect(self.server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut connections = lock(&self.connections);
        connections.retain(|connection| connection.peer_addr().is_ok());
        connections.push(client.try_clone()?);
        connections.push(server.try_clone()?);
        drop(connections);
        let (to_server, from_client) = (server.try_clone()?, client.try_clone()?);
        let shared = self.clone();
        let asking = std::thread::spawn(move || {
            let mut counter = Counter::default();
            let _ = shared.pump(from_client, to_server, &mut |shared, bytes| {
                counter.feed(bytes, &mut lock(&shared.requests));
                true
            });
        });
        let mut answered = 0u64;
        let _ = self.pump(server, client, &mut |shared, bytes| {
            answered += bytes.len() as u64;
            match shared.condition() {
                Condition::Corrupting if bytes.len() >= MIN_CHANGED => {
                    if let Some(byte) = bytes.last_mut() {
                        *byte ^= 0x10;
                    }
                    true
                }
                Condition::Truncating(most) => answered <= most,
                _ => true,
            }
        });
        let _ = asking.join();
        Ok(())
    }

    /// Forwards bytes until one side closes or `see` returns `false`, then closes both sides.
    fn pump(
        &self,
        mut from: TcpStream,
        mut to: TcpStream,
        see: &mut dyn FnMut(&Shared, &mut [u8]) -> bool,
    ) -> std::io::Result<()> {
        let mut buffer = vec![0; STEP];
        let result = loop {
            match from.read(&mut buffer) {
                Ok(0) => break Ok(()),
                Err(error) => break Err(error),
                Ok(count) => {
                    let bytes = buffer.get_mut(..count).unwrap_or_default();
                    while self.condition() == Condition::Stalled && !self.over.load(Ordering::SeqCst) {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                    if let Condition::Slow(rate) = self.condition() {
                        std::thread::sleep(Duration::from_micros(count as u64 * 1_000_000 / rate.max(1)));
                    }
                    if !see(self, bytes) {
                        break Ok(());
                    }
                    if let Err(error) = to.write_all(bytes) {
                        break Err(error);
                    }
                }
            }
        };
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
        result
    }

    fn condition(&self) -> Condition {
        *lock(&self.condition)
    }

    fn cut_all(&self) {
        for connection in lock(&self.connections).drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an echo server.
    fn echo() -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                let mut client = client.unwrap();
                std::thread::spawn(move || {
                    let mut buffer = [0; 4096];
                    while let Ok(count @ 1..) = client.read(&mut buffer) {
                        client.write_all(&buffer[..count]).unwrap();
                    }
                });
            }
        });
        address
    }

    fn ask(proxy: &Proxy, bytes: &[u8]) -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(proxy.address)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.write_all(bytes)?;
        let mut answer = vec![0; bytes.len()];
        stream.read_exact(&mut answer)?;
        Ok(answer)
    }

    #[test]
    fn each_condition_has_its_effect() {
        let proxy = Proxy::start(echo()).unwrap();
        let bytes = vec![b'x'; 2000];
        assert_eq!(ask(&proxy, &bytes).unwrap(), bytes);
        proxy.set(Condition::Corrupting);
        assert_ne!(ask(&proxy, &bytes).unwrap(), bytes);
        assert_eq!(ask(&proxy, b"short").unwrap(), b"short");
        proxy.set(Condition::Truncating(1000));
        assert!(ask(&proxy, &bytes).is_err());
        proxy.set(Condition::Unreachable);
        assert!(ask(&proxy, b"x").is_err());
        proxy.set(Condition::Normal);
        assert_eq!(ask(&proxy, b"GET /b/k HTTP/1.1\r\n\r\n").unwrap().len(), 21);
        assert_eq!(proxy.requests().gets, 1);
    }
}
