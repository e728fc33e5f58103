//! [`Acceptor`]: the accept loop of every TCP server. It bounds the connections, and backs off after errors.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

/// The pause after a failed accept, which usually means that descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// What happens to a new connection when the limit is reached.
pub enum WhenFull {
    /// It waits in the listener's backlog.
    Wait,
    /// It replaces the oldest one, so that idle clients cannot lock others out.
    CloseOldest,
    /// It is closed, and this is called with the peer's address.
    Refuse(Box<dyn Fn(SocketAddr) + Send + Sync>),
}

/// A listener, and a task for each of its connections. Dropping it closes them all.
pub struct Acceptor {
    listener: TcpListener,
    max_connections: usize,
    when_full: WhenFull,
    tasks: JoinSet<()>,
    /// Only kept for [`WhenFull::CloseOldest`].
    oldest_first: VecDeque<AbortHandle>,
}

impl Acceptor {
    /// Takes over `listener`.
    pub fn new(listener: TcpListener, max_connections: usize, when_full: WhenFull) -> Acceptor {
        Acceptor { listener, max_connections, when_full, tasks: JoinSet::new(), oldest_first: VecDeque::new() }
    }

    /// Runs `serve` as a task for each new connection. It never returns, and cancelling it leaves the tasks running.
    pub async fn run<F>(&mut self, mut serve: impl FnMut(TcpStream, SocketAddr) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        loop {
            if matches!(self.when_full, WhenFull::Wait) && self.is_full() {
                self.tasks.join_next().await;
            }
            let (stream, peer) = self.accept().await;
            if self.is_full() {
                if let WhenFull::Refuse(report) = &self.when_full {
                    report(peer);
                    continue;
                }
                if let Some(oldest) = self.oldest_first.pop_front() {
                    oldest.abort();
                }
                self.tasks.join_next().await;
            }
            let task = self.tasks.spawn(serve(stream, peer));
            if matches!(self.when_full, WhenFull::CloseOldest) {
                self.oldest_first.push_back(task);
                // In a burst, a request that has arrived is answered before its connection can become the oldest.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Closes the port, waits up to `grace` for the connections to end, and closes the rest.
    pub async fn shutdown(self, grace: Duration) {
        let Acceptor { listener, mut tasks, .. } = self;
        drop(listener);
        let _all_ended = tokio::time::timeout(grace, async { while tasks.join_next().await.is_some() {} }).await;
        tasks.shutdown().await;
    }

    /// Forgets the connections that have ended, and returns whether the others reach the limit.
    fn is_full(&mut self) -> bool {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|task| !task.is_finished());
        self.tasks.len() >= self.max_connections
    }

    async fn accept(&self) -> (TcpStream, SocketAddr) {
        let mut is_reported = false;
        loop {
            match self.listener.accept().await {
                Ok(accepted) => return accepted,
                Err(_) if is_reported => {}
                Err(error) => tracing::warn!("cannot accept a connection: {error}"),
            }
            is_reported = true;
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpStream as Client;

    use super::*;

    /// Calls `test` with two clients of a server for one. The server sends a byte, and waits for the client to leave.
    fn with_two_clients(when_full: WhenFull, test: impl FnOnce(Client, Client)) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let mut acceptor = Acceptor::new(listener, 1, when_full);
        let serve = |stream: TcpStream, _: SocketAddr| async move {
            stream.writable().await.unwrap();
            stream.try_write(b"x").unwrap();
            let _ = stream.peek(&mut [0]).await;
        };
        runtime.spawn(async move { acceptor.run(serve).await });
        let first = Client::connect(address).unwrap();
        assert!(receives(&first));
        test(first, Client::connect(address).unwrap());
    }

    fn receives(mut client: &Client) -> bool {
        client.read_exact(&mut [0]).is_ok()
    }

    #[test]
    fn a_full_server_waits_for_a_free_slot() {
        with_two_clients(WhenFull::Wait, |first, second| {
            second.set_read_timeout(Some(ACCEPT_PAUSE)).unwrap();
            assert!(!receives(&second));
            drop(first);
            second.set_read_timeout(None).unwrap();
            assert!(receives(&second));
        });
    }

    #[test]
    fn a_full_server_closes_its_oldest_connection() {
        with_two_clients(WhenFull::CloseOldest, |first, second| assert!(receives(&second) && !receives(&first)));
    }

    #[test]
    fn a_full_server_refuses_a_new_connection() {
        with_two_clients(WhenFull::Refuse(Box::new(drop)), |_first, second| assert!(!receives(&second)));
    }
}
