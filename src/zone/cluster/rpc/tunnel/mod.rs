//! Tunnels: connections to members that accept none, as behind NAT.
//!
//! Such a member, a *guest*, keeps a `StandBy` call open to each member that cannot connect to it, its *hosts*. A host
//! that needs a connection sends a ticket over that call. The guest opens a new TCP connection, presents the ticket,
//! and then serves the connection as if it had accepted it. Other members ask a host to forward. With two laptops:
//!
//! ```text
//! alice                        server                          bob
//!   |-- Forward(bob) ----------->|-- ticket 1, over StandBy ---->|
//!   |<-------------- ticket 2 ---|<---- new connection, ticket 1 |
//!   | new connection, ticket 2 ->|                               |
//!   |<============= TLS; the server copies the bytes ===========>|
//! ```
//!
//! Each tunnel has TCP connections of its own, so none waits behind another, and TLS, authorisation and the timeouts
//! work as on a direct connection.

pub(super) mod host;
mod switchboard;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nexus_proto as proto;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

pub(super) use self::switchboard::{Reversed, Switchboard};
use self::switchboard::{TICKET_LIFE, Ticket};
use self::topology::{Report, Topology};
use super::client::{CallError, PeerClient, with_timeout};
use super::connect::Route;
use super::convert;
use crate::cluster::pki::ZoneId;
use crate::cluster::raft::MemberId;

/// Timeout of a `Forward` call, and of opening a `StandBy` call.
const CALL_TIMEOUT: Duration = TICKET_LIFE.saturating_add(Duration::from_secs(1));
/// Timeout of a `Forward` call to a member that is not known as a host. It can delay the news that a member is down.
const GUESS_TIMEOUT: Duration = Duration::from_millis(750);
/// The most tickets of one host that a guest has yet to redeem.
const MAX_TICKETS: usize = 64;
/// The most connections that a member forwards in one zone. Each pair of members needs two.
const MAX_FORWARDED: usize = 256;

/// How a host finds out whether it can connect to a member that stands by.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// It is enough that its last attempt has worked.
    LastConnection,
    NewConnection,
}

/// A TCP connection that leads to a member's server.
pub(super) struct Tunnel {
    pub tcp: TcpStream,
    pub route: Route,
}

/// One member's tunnels in one zone.
pub(crate) struct Tunnels {
    zone: ZoneId,
    me: MemberId,
    switchboard: Arc<Switchboard>,
    forwarded: Arc<Semaphore>,
    state: Mutex<State>,
    /// Calls [`Tunnels::set_peers`] with the members as they are now.
    update_peers: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct State {
    /// The other current members.
    peers: BTreeMap<MemberId, PeerClient>,
    /// The latest `StandBy` call of each member.
    standing_by: BTreeMap<MemberId, mpsc::Sender<Ticket>>,
    topology: Topology,
}

impl State {
    fn open_call(&self, member: MemberId) -> Option<&mpsc::Sender<Ticket>> {
        self.standing_by.get(&member).filter(|call| !call.is_closed())
    }
}

impl Tunnels {
    pub(super) fn new(zone: ZoneId, me: MemberId, switchboard: Arc<Switchboard>) -> Tunnels {
        let forwarded = Arc::new(Semaphore::new(MAX_FORWARDED));
        Tunnels { zone, me, switchboard, forwarded, state: Mutex::default(), update_peers: OnceLock::new() }
    }

    /// Has `update_peers` called before each tunnel is opened or forwarded. A member that has just joined needs its
    /// tunnels for its first read, which may come before the next periodic update.
    pub(crate) fn update_peers_with(&self, update_peers: Box<dyn Fn() + Send + Sync>) {
        self.update_peers.get_or_init(|| update_peers);
    }

    fn update_peers(&self) {
        if let Some(update) = self.update_peers.get() {
            update();
        }
    }

    /// Sets the other members, and forgets former ones.
    pub(super) fn set_peers(&self, peers: BTreeMap<MemberId, PeerClient>) {
        let mut state = self.state.lock();
        let is_member = |id: &MemberId| *id == self.me || peers.contains_key(id);
        state.topology.0.retain(|id, _| is_member(id));
        for report in state.topology.0.values_mut() {
            report.guests.retain(is_member);
        }
        state.standing_by.retain(|_, call| !call.is_closed());
        state.peers = peers;
    }

    pub(crate) fn topology(&self) -> Topology {
        self.state.lock().topology.clone()
    }

    /// Whether this node could serve a connection that a host asks for.
    pub(crate) fn can_stand_by(&self) -> bool {
        self.switchboard.has_server()
    }

    fn peer(&self, id: MemberId) -> Option<PeerClient> {
        self.state.lock().peers.get(&id).cloned()
    }

    /// Whether a connection to an address of `member` has arrived at this node instead. Private addresses repeat.
    pub(super) fn is_misdirected(&self, member: MemberId, tcp: &TcpStream) -> bool {
        member != self.me && self.switchboard.is_own_server(tcp)
    }

    /// Opens a tunnel. It succeeds only once `member` itself has responded. Returns `None` instead of an error if no
    /// tunnel was to be expected, as in a zone without NAT.
    pub(super) async fn open(self: &Arc<Self>, member: MemberId) -> Option<io::Result<Tunnel>> {
        if let Some(result) = self.summon(member).await {
            return Some(result.map(|tcp| Tunnel { tcp, route: Route::Reversed }));
        }
        self.update_peers();
        let known = self.topology().forwarders(self.me, member);
        let peers = self.state.lock().peers.clone();
        let mut requests = FuturesUnordered::new();
        // The reports lag behind a join or a restart, so all connected members are asked. A starting node, which calls
        // its own id to find the original of a clone, has no connections yet.
        for (id, client) in peers {
            if member == self.me || id != member && client.target().direct_address().is_some() {
                let timeout = if known.contains(&id) { CALL_TIMEOUT } else { GUESS_TIMEOUT };
                requests.push(self.open_through(client, member, timeout));
            }
        }
        let mut failure = None;
        while let Some(result) = requests.next().await {
            match result {
                Ok(tcp) => return Some(Ok(Tunnel { tcp, route: Route::Forwarded })),
                Err(_) if known.is_empty() => {}
                Err(error) => failure = Some(Err(error)),
            }
        }
        failure
    }

    async fn open_through(&self, forwarder: PeerClient, member: MemberId, timeout: Duration) -> io::Result<TcpStream> {
        let request = proto::ForwardRequest { header: convert::to_header(self.zone), member: member.0 };
        let reply = with_timeout(timeout, forwarder.tunnel_service().forward(request)).await;
        let ticket = Ticket::parse(&reply.map_err(io::Error::other)?.ticket)?;
        ticket.redeem(forwarder.target().direct_address().ok_or(io::ErrorKind::NotConnected)?).await
    }

    /// Has a member connect to this node. Returns `None` if it does not stand by here.
    async fn summon(self: &Arc<Self>, member: MemberId) -> Option<io::Result<TcpStream>> {
        let call = self.state.lock().open_call(member)?.clone();
        let tunnels = self.clone();
        // A task of its own ends the call of a silent member even if the caller gives up first.
        let task = tokio::spawn(async move {
            let expected = tunnels.switchboard.issue()?;
            if call.try_send(expected.ticket).is_ok()
                && let Some(tcp) = expected.wait().await
            {
                return Ok(tcp);
            }
            tunnels.state.lock().standing_by.retain(|_, other| !other.same_channel(&call));
            Err(io::Error::other("it does not connect back"))
        });
        Some(task.await.unwrap_or_else(|error| Err(error.into())))
    }

    /// Opens connections for `host` on request, until it can connect to this node by itself or the call breaks.
    pub(crate) async fn stand_by(&self, host: &PeerClient, evidence: Evidence) -> Result<(), CallError> {
        let header = convert::to_header(self.zone);
        if host.target().direct_address().is_none() {
            host.kept_content(&[], CALL_TIMEOUT).await?;
        }
        if host.target().direct_address().is_none() {
            // Tunnels do not nest, so a member that takes one to reach is of no use as a host.
            self.record(host.member(), Report::default());
            return Ok(());
        }
        let request = proto::StandByRequest { header, verify: evidence == Evidence::NewConnection };
        let mut events = with_timeout(CALL_TIMEOUT, host.tunnel_service().stand_by(request)).await?;
        let Some(address) = host.target().direct_address() else { return Ok(()) };
        let mut redeeming = JoinSet::new();
        while let Some(event) = events.message().await? {
            let guests: BTreeSet<MemberId> = event.behind_nat.into_iter().map(MemberId).collect();
            self.record(host.member(), Report { guests, is_guest: event.callee_behind_nat });
            while redeeming.try_join_next().is_some() {}
            if !event.ticket.is_empty() && redeeming.len() < MAX_TICKETS {
                let ticket = Ticket::parse(&event.ticket).map_err(|error| CallError::Protocol(error.to_string()))?;
                redeeming.spawn(connect_back(self.switchboard.clone(), self.zone, ticket, address));
            }
        }
        redeeming.detach_all();
        Ok(())
    }

    fn record(&self, member: MemberId, report: Report) {
        self.state.lock().topology.0.insert(member, report);
    }
}

async fn connect_back(switchboard: Arc<Switchboard>, zone: ZoneId, ticket: Ticket, remote: SocketAddr) {
    match ticket.redeem(remote).await {
        Ok(tcp) => switchboard.serve(Reversed { tcp, remote, zone }),
        Err(error) => tracing::debug!("cannot open a tunnel to {remote}: {error}"),
    }
}
