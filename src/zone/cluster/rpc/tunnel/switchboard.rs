//! Passes the TCP connections of tunnels between a node's server and its zones.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::cluster::pki::ZoneId;

/// What precedes a ticket on a new connection. No TLS record starts with its first byte.
const MAGIC: [u8; 8] = *b"NXTUNNEL";
/// How long a ticket is valid. Redeeming it takes two round trips.
pub(super) const TICKET_LIFE: Duration = Duration::from_secs(2);
/// The most valid tickets of a node, and the most connections that wait for its server.
const MAX_PENDING: usize = 1024;

/// Tells which request a new connection answers. It proves nothing about the sender: the TLS session after it does.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Ticket([u8; 16]);

impl Ticket {
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Ticket> {
        bytes.try_into().map(Ticket).map_err(|_| io::Error::other("the tunnel's ticket is malformed"))
    }

    pub(super) fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }

    /// Opens the connection that the issuer is waiting for.
    pub(super) async fn redeem(self, issuer: SocketAddr) -> io::Result<TcpStream> {
        let mut tcp = tokio::time::timeout(TICKET_LIFE, TcpStream::connect(issuer)).await??;
        tcp.write_all(&[MAGIC.as_slice(), &self.0].concat()).await?;
        Ok(tcp)
    }
}

/// A connection that this node has opened, and serves as if it had accepted it.
pub(crate) struct Reversed {
    pub tcp: TcpStream,
    pub remote: SocketAddr,
    /// The only zone that it may be used for.
    pub zone: ZoneId,
}

struct Listener {
    address: SocketAddr,
    reversed: mpsc::Sender<Reversed>,
}

/// A node's valid tickets, and the way to its server.
#[derive(Default)]
pub(crate) struct Switchboard {
    tickets: Mutex<HashMap<Ticket, oneshot::Sender<TcpStream>>>,
    listener: Mutex<Option<Listener>>,
}

/// A connection that is about to arrive. Dropping it voids the ticket.
pub(super) struct Expected {
    pub ticket: Ticket,
    arrival: oneshot::Receiver<TcpStream>,
    switchboard: Arc<Switchboard>,
}

impl Expected {
    pub(super) async fn wait(mut self) -> Option<TcpStream> {
        tokio::time::timeout(TICKET_LIFE, &mut self.arrival).await.ok()?.ok()
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.switchboard.tickets.lock().remove(&self.ticket);
    }
}

impl Switchboard {
    /// Registers the server that listens at `address`. It must serve the returned connections too.
    pub(crate) fn attach(&self, address: SocketAddr) -> mpsc::Receiver<Reversed> {
        let (reversed, receiver) = mpsc::channel(MAX_PENDING);
        *self.listener.lock() = Some(Listener { address, reversed });
        receiver
    }

    pub(super) fn has_server(&self) -> bool {
        self.listener.lock().is_some()
    }

    /// Whether an outgoing connection has arrived at this node's own server.
    pub(super) fn is_own_server(&self, tcp: &TcpStream) -> bool {
        let (Ok(local), Ok(peer)) = (tcp.local_addr(), tcp.peer_addr()) else { return false };
        let Some(own) = self.listener.lock().as_ref().map(|listener| listener.address) else { return false };
        peer == own || own.ip().is_unspecified() && peer.port() == own.port() && peer.ip() == local.ip()
    }

    /// Gives a connection to the server, or closes it if that has stopped or is overloaded.
    pub(super) fn serve(&self, connection: Reversed) {
        if let Some(listener) = &*self.listener.lock() {
            let _closed = listener.reversed.try_send(connection);
        }
    }

    pub(super) fn issue(self: &Arc<Self>) -> io::Result<Expected> {
        let mut ticket = Ticket([0; 16]);
        SystemRandom::new().fill(&mut ticket.0).map_err(|_| io::Error::other("no random numbers"))?;
        let mut tickets = self.tickets.lock();
        if tickets.len() >= MAX_PENDING {
            return Err(io::Error::other("too many tunnels are being opened"));
        }
        let (sender, arrival) = oneshot::channel();
        tickets.insert(ticket, sender);
        Ok(Expected { ticket, arrival, switchboard: self.clone() })
    }

    /// Takes an accepted connection if it starts with a ticket, and returns any other unread.
    pub(crate) async fn divert(&self, mut tcp: TcpStream) -> io::Result<Option<TcpStream>> {
        let mut first = [0];
        tcp.peek(&mut first).await?;
        if !MAGIC.starts_with(&first) {
            return Ok(Some(tcp));
        }
        let mut preface = [0; MAGIC.len() + size_of::<Ticket>()];
        tcp.read_exact(&mut preface).await?;
        let ticket = Ticket::parse(preface.strip_prefix(&MAGIC).unwrap_or_default())?;
        let Some(waiting) = self.tickets.lock().remove(&ticket) else {
            return Err(io::Error::other("the tunnel's ticket is unknown or has expired"));
        };
        let _given_up = waiting.send(tcp);
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_ticket_works_once_and_only_while_it_is_expected() {
        let switchboard = Arc::new(Switchboard::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let is_taken = async |ticket: Ticket| {
            let _client = ticket.redeem(listener.local_addr().unwrap()).await.unwrap();
            matches!(switchboard.divert(listener.accept().await.unwrap().0).await, Ok(None))
        };
        let expected = switchboard.issue().unwrap();
        assert!(!is_taken(Ticket([0; 16])).await);
        assert!(is_taken(expected.ticket).await);
        assert!(!is_taken(expected.ticket).await);
        assert!(expected.wait().await.is_some());
        let voided = switchboard.issue().unwrap().ticket;
        assert!(!is_taken(voided).await);
    }

    #[test]
    fn valid_tickets_are_bounded() {
        let switchboard = Arc::new(Switchboard::default());
        let mut valid: Vec<_> = (0..MAX_PENDING).map(|_| switchboard.issue().unwrap()).collect();
        assert!(switchboard.issue().is_err());
        valid.pop();
        assert!(switchboard.issue().is_ok());
    }
}
