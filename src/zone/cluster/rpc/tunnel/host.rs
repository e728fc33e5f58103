//! A host's side of tunnels: it keeps the calls of the members that stand by, and forwards connections.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use nexus_proto as proto;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{BufReader, copy_buf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::switchboard::Ticket;
use super::{Evidence, MAX_TICKETS, Tunnels};
use crate::cluster::raft::MemberId;
use crate::cluster::rpc::idle_timeout::tune;
use crate::cluster::rpc::peer::{BoxStream, RpcError};

/// How often a guest gets a report, and both ends of a forwarded connection are checked to be members.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to connect to a guest directly.
const MAX_RECHECK_DELAY: Duration = Duration::from_secs(16);
/// The buffer for each direction of a forwarded connection.
const COPY_BYTES: usize = 64 << 10;
/// The socket's buffer for what the caller sends. Its pings queue behind that, so it must feel a slow second leg.
const RECEIVE_BYTES: usize = 128 << 10;
/// TCP's keepalive ends a forwarded connection whose ends have both vanished.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// One `StandBy` call.
struct Call {
    tunnels: Weak<Tunnels>,
    tickets: mpsc::Receiver<Ticket>,
    /// Resolves once the caller can be reached without it.
    reachable: BoxFuture<'static, ()>,
}

/// Accepts a member's offer to open connections on request. It is used at once, since finding out that the member
/// cannot be reached takes a timeout.
pub(crate) fn accept_standby(
    tunnels: &Arc<Tunnels>,
    member: MemberId,
    evidence: Evidence,
) -> BoxStream<proto::StandByEvent> {
    if let Some(client) = tunnels.peer(member) {
        let is_guest = tunnels.topology().hosts_of(member).contains(&tunnels.me);
        if evidence == Evidence::LastConnection && !is_guest && client.target().direct_address().is_some() {
            return Box::pin(stream::iter([event(tunnels, None)]));
        }
        client.reset_backoff();
    }
    let (sender, tickets) = mpsc::channel(MAX_TICKETS);
    tunnels.state.lock().standing_by.insert(member, sender);
    let tunnels = Arc::downgrade(tunnels);
    let call = Call { reachable: Box::pin(until_reachable(tunnels.clone(), member)), tunnels, tickets };
    Box::pin(stream::unfold(Some(call), |call| async move {
        let mut call = call?;
        let ticket = tokio::select! {
            biased;
            ticket = call.tickets.recv() => Some(ticket?),
            () = &mut call.reachable => return Some((event(&*call.tunnels.upgrade()?, None), None)),
            () = tokio::time::sleep(TICK) => None,
        };
        let tunnels = call.tunnels.upgrade()?;
        Some((event(&tunnels, ticket), Some(call)))
    }))
}

fn event(tunnels: &Tunnels, ticket: Option<Ticket>) -> proto::StandByEvent {
    let mut topology = tunnels.topology();
    let own = topology.0.remove(&tunnels.me).unwrap_or_default();
    proto::StandByEvent {
        ticket: ticket.map(Ticket::to_bytes).unwrap_or_default(),
        behind_nat: own.guests.iter().map(|guest| guest.0).collect(),
        callee_behind_nat: topology.is_behind_nat(tunnels.me),
    }
}

/// Tries to connect to `member` until that works, and lists it as a guest meanwhile.
async fn until_reachable(tunnels: Weak<Tunnels>, member: MemberId) {
    let mut delay = TICK;
    while let Some(tunnels) = tunnels.upgrade() {
        // A joining node stands by before the leader has added it.
        let Some(client) = tunnels.peer(member) else {
            tokio::time::sleep(TICK / 10).await;
            continue;
        };
        let is_reachable = client.target().find_address().await.is_ok();
        {
            let mut state = tunnels.state.lock();
            let guests = &mut state.topology.0.entry(tunnels.me).or_default().guests;
            if is_reachable {
                guests.remove(&member);
                return;
            }
            if guests.insert(member) {
                tracing::info!("zone {}: member {member} accepts no connections, so it opens them", tunnels.zone);
            }
        }
        tokio::time::sleep(delay).await;
        delay = MAX_RECHECK_DELAY.min(2 * delay);
    }
}

/// Whether both are current members, and one is a guest of this node or may turn out to be.
fn may_forward(tunnels: &Tunnels, from: MemberId, to: MemberId) -> bool {
    let state = tunnels.state.lock();
    let is_guest = |id| state.open_call(id).is_some() || state.topology.hosts_of(id).contains(&tunnels.me);
    state.peers.contains_key(&from) && state.peers.contains_key(&to) && (is_guest(from) || is_guest(to))
}

/// Connects to the member `to`, and returns the ticket with which `from` gets that connection.
pub(crate) async fn forward(tunnels: Arc<Tunnels>, from: MemberId, to: MemberId) -> Result<Bytes, RpcError> {
    tunnels.update_peers();
    if !may_forward(&tunnels, from, to) {
        return Err(RpcError::NotFound("no connection is forwarded to that member".into()));
    }
    let Ok(slot) = tunnels.forwarded.clone().try_acquire_owned() else {
        return Err(RpcError::Unavailable("too many connections are being forwarded".into()));
    };
    let unavailable = |error: io::Error| RpcError::Unavailable(error.to_string());
    let callee = connect(&tunnels, to).await.map_err(unavailable)?;
    let expected = tunnels.switchboard.issue().map_err(unavailable)?;
    let ticket = expected.ticket.to_bytes();
    let tunnels = Arc::downgrade(&tunnels);
    tokio::spawn(async move {
        let _slot = slot;
        let Some(caller) = expected.wait().await else { return };
        let permitted = async {
            while tunnels.upgrade().is_some_and(|tunnels| may_forward(&tunnels, from, to)) {
                tokio::time::sleep(TICK).await;
            }
        };
        // The two ends report a broken connection.
        tokio::select! {
            _ended = copy(caller, callee) => {}
            () = permitted => {}
        }
    });
    Ok(ticket)
}

async fn connect(tunnels: &Arc<Tunnels>, member: MemberId) -> io::Result<TcpStream> {
    if let Some(result) = tunnels.summon(member).await {
        return result;
    }
    if tunnels.topology().hosts_of(member).contains(&tunnels.me) {
        return Err(io::Error::other("it is not connected"));
    }
    // A member can advertise any address, so bytes go only to one at which it has just shown its certificate.
    let client = tunnels.peer(member).ok_or(io::ErrorKind::NotFound)?;
    TcpStream::connect(client.target().find_address().await?).await
}

/// Copies in both directions until either ends.
async fn copy(mut caller: TcpStream, mut callee: TcpStream) -> io::Result<u64> {
    for tcp in [&caller, &callee] {
        tune(tcp)?;
        SockRef::from(tcp).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    }
    SockRef::from(&caller).set_recv_buffer_size(RECEIVE_BYTES)?;
    let (requests, mut to_caller) = caller.split();
    let (replies, mut to_callee) = callee.split();
    let mut requests = BufReader::with_capacity(COPY_BYTES, requests);
    let mut replies = BufReader::with_capacity(COPY_BYTES, replies);
    tokio::select! {
        ended = copy_buf(&mut requests, &mut to_callee) => ended,
        ended = copy_buf(&mut replies, &mut to_caller) => ended,
    }
}
