//! [`Network`]: TCP between the hosts, as far as programs can observe it.
//!
//! Written bytes wait in the socket's send buffer. Its host's uplink takes one segment from each such socket in turn,
//! while the uplink's queue has room and the receiver's window allows. A segment then spends the queue's time and the
//! links' delays on the *wire*, and stays in the send buffer until its acknowledgement has come back.
//!
//! For example, at 1 MB/s with a queue of 300 ms, a copy keeps the queue full. A heartbeat on another connection then
//! takes 300 ms longer, and one on the same connection also waits for all that is in the send buffer.
//!
//! A cut loses packets, so the first one on the wire is sent again after ever longer pauses, and the others wait behind it.
//! As on Linux, a connection can therefore stay silent for a while after the cut has ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use crate::host::Host;
use crate::linux::{Errno, Returned};

const FIRST_RETRANSMISSION: Duration = Duration::from_millis(200);
const MAX_RETRANSMISSION: Duration = Duration::from_secs(120);
/// When Linux gives up an unanswered connection request, and an unacknowledged segment.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
const DEFAULT_USER_TIMEOUT: Duration = Duration::from_secs(924);
/// A segment takes about this long on the uplink, within the sizes below.
const SEGMENT_TIME: Duration = Duration::from_millis(5);
const MIN_SEGMENT_BYTES: usize = 1460;
const MAX_SEGMENT_BYTES: usize = 64 << 10;
const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// A host's connection to the network.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Link {
    /// What it adds to each packet's way, in either direction.
    pub delay: Duration,
    /// The bandwidth of the uplink. The downlink has no limit.
    pub bytes_per_second: u64,
    /// How long packets can wait in the router's queue.
    pub queue: Duration,
    /// Whether other hosts can open connections to it. Behind NAT they cannot.
    pub accepts_connections: bool,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            delay: Duration::from_micros(100),
            bytes_per_second: 125_000_000,
            queue: Duration::from_millis(2),
            accepts_connections: true,
        }
    }
}

/// The state of a host's link.
#[derive(Default)]
pub(crate) struct Interface {
    pub link: Link,
    /// Whether the host is off or suspended.
    pub is_down: bool,
    /// The hosts that its packets do not reach.
    pub cut_to: BTreeSet<Host>,
    /// For each receiver.
    pub sent_bytes: BTreeMap<Host, u64>,
    /// When the uplink has sent all that is in its queue.
    free_at: Duration,
    /// The sockets that wait for the uplink.
    senders: VecDeque<SocketId>,
    has_timer: bool,
    ports_used: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SocketId(u64);

enum State {
    New,
    /// With the connections that are not accepted yet.
    Listening(VecDeque<SocketId>),
    Connecting,
    Open,
    Failed(Errno),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    No,
    /// The end follows the unsent bytes.
    Pending,
    Sent,
}

enum Payload {
    Connect,
    Accept,
    Data(Vec<u8>),
    Acknowledge(usize),
    Finish,
    Reset,
}

struct Packet {
    due: Duration,
    payload: Payload,
}

pub(crate) struct Socket {
    pub local: SocketAddrV4,
    pub remote: Option<SocketAddrV4>,
    /// `TCP_NOTSENT_LOWAT`.
    pub max_unsent_bytes: usize,
    /// `TCP_USER_TIMEOUT`.
    pub user_timeout: Duration,
    pub receive_buffer_bytes: usize,
    host: Host,
    state: State,
    peer: Option<SocketId>,
    unsent: VecDeque<u8>,
    unacknowledged_bytes: usize,
    wire: VecDeque<Packet>,
    /// When the first packet on the wire was first lost.
    lost_since: Option<Duration>,
    received: VecDeque<u8>,
    shutdown: Shutdown,
    has_peer_finished: bool,
    /// Whether a write has found the send buffer full.
    wants_room: bool,
    /// Whether its descriptor is gone, so that it only stays to send the rest.
    is_closed: bool,
}

enum Timer {
    /// The first packet on a socket's wire is due.
    Arrival(SocketId),
    /// A host's uplink has room again.
    Uplink(Host),
    /// A socket gives up, if it is still connecting.
    Connect(SocketId),
}

pub(crate) struct Network {
    now: Duration,
    buffer_bytes: usize,
    interfaces: BTreeMap<Host, Interface>,
    sockets: BTreeMap<SocketId, Socket>,
    /// The source of socket ids, and of the order of timers with equal times.
    serial: u64,
    timers: BTreeMap<(Duration, u64), Timer>,
    /// The sockets that may have become ready.
    changed: VecDeque<SocketId>,
}

/// The operations of programs. All sockets are non-blocking.
impl Network {
    pub(crate) fn new(buffer_bytes: usize) -> Network {
        Network {
            now: Duration::ZERO,
            buffer_bytes,
            interfaces: BTreeMap::new(),
            sockets: BTreeMap::new(),
            serial: 0,
            timers: BTreeMap::new(),
            changed: VecDeque::new(),
        }
    }

    pub(crate) fn interface(&mut self, host: Host) -> &mut Interface {
        self.interfaces.entry(host).or_default()
    }

    pub(crate) fn socket(&mut self, id: SocketId) -> &mut Socket {
        self.sockets.get_mut(&id).expect("the socket exists")
    }

    pub(crate) fn create(&mut self, host: Host) -> SocketId {
        self.serial += 1;
        let socket = Socket {
            local: SocketAddrV4::new(host.address(), 0),
            remote: None,
            max_unsent_bytes: usize::MAX,
            user_timeout: DEFAULT_USER_TIMEOUT,
            receive_buffer_bytes: self.buffer_bytes,
            host,
            state: State::New,
            peer: None,
            unsent: VecDeque::new(),
            unacknowledged_bytes: 0,
            wire: VecDeque::new(),
            lost_since: None,
            received: VecDeque::new(),
            shutdown: Shutdown::No,
            has_peer_finished: false,
            wants_room: false,
            is_closed: false,
        };
        self.sockets.insert(SocketId(self.serial), socket);
        SocketId(self.serial)
    }

    /// Binds a socket to a port of its host, or to a new one for port 0.
    pub(crate) fn bind(&mut self, id: SocketId, mut port: u16) -> Returned {
        let host = self.socket(id).host;
        if port == 0 {
            let interface = self.interface(host);
            interface.ports_used = (interface.ports_used + 1) % FIRST_EPHEMERAL_PORT;
            port = FIRST_EPHEMERAL_PORT + interface.ports_used;
        } else if self.find_listener(SocketAddrV4::new(host.address(), port)).is_some() {
            return Err(Errno(libc::EADDRINUSE));
        }
        self.socket(id).local.set_port(port);
        Ok(0)
    }

    pub(crate) fn listen(&mut self, id: SocketId) {
        self.socket(id).state = State::Listening(VecDeque::new());
    }

    pub(crate) fn accept(&mut self, id: SocketId) -> Result<SocketId, Errno> {
        let State::Listening(waiting) = &mut self.socket(id).state else { return Err(Errno(libc::EINVAL)) };
        waiting.pop_front().ok_or(Errno(libc::EAGAIN))
    }

    pub(crate) fn connect(&mut self, id: SocketId, mut remote: SocketAddrV4) -> Returned {
        if *remote.ip() == Ipv4Addr::LOCALHOST {
            remote.set_ip(*self.socket(id).local.ip());
        }
        if !Host::at(*remote.ip()).is_some_and(|host| self.interfaces.contains_key(&host)) {
            return Err(Errno(libc::ENETUNREACH));
        }
        self.bind(id, 0)?;
        let socket = self.socket(id);
        socket.remote = Some(remote);
        socket.state = State::Connecting;
        self.transmit(id, Payload::Connect);
        self.set_timer(self.now + CONNECT_TIMEOUT, Timer::Connect(id));
        Err(Errno(libc::EINPROGRESS))
    }

    /// `SO_ERROR`.
    pub(crate) fn error(&mut self, id: SocketId) -> Option<Errno> {
        if let State::Failed(errno) = self.socket(id).state { Some(errno) } else { None }
    }

    pub(crate) fn write(&mut self, id: SocketId, parts: &[&[u8]]) -> Returned {
        let buffer_bytes = self.buffer_bytes;
        let socket = self.socket(id);
        match socket.state {
            State::Open if socket.shutdown == Shutdown::No => {}
            State::Connecting => return Err(Errno(libc::EAGAIN)),
            State::Failed(errno) => return Err(errno),
            _ => return Err(Errno(libc::EPIPE)),
        }
        let room = buffer_bytes.saturating_sub(socket.unsent.len() + socket.unacknowledged_bytes);
        let room = room.min(socket.max_unsent_bytes.saturating_sub(socket.unsent.len()));
        let mut written = 0;
        for part in parts {
            let taken = part.len().min(room - written);
            socket.unsent.extend(&part[..taken]);
            socket.wants_room |= taken < part.len();
            written += taken;
        }
        if written == 0 && socket.wants_room {
            return Err(Errno(libc::EAGAIN));
        }
        self.offer(id);
        Ok(written)
    }

    /// Copies received bytes, and leaves them in the socket.
    pub(crate) fn peek(&mut self, id: SocketId, buffer: &mut [u8]) -> Returned {
        let socket = self.socket(id);
        if socket.received.is_empty() {
            return match socket.state {
                _ if socket.has_peer_finished => Ok(0),
                State::Failed(errno) => Err(errno),
                _ => Err(Errno(libc::EAGAIN)),
            };
        }
        let (first, _) = socket.received.as_slices();
        let first = if first.len() < buffer.len() { socket.received.make_contiguous() } else { first };
        let size = buffer.len().min(first.len());
        buffer[..size].copy_from_slice(&first[..size]);
        Ok(size)
    }

    pub(crate) fn read(&mut self, id: SocketId, buffer: &mut [u8]) -> Returned {
        let size = self.peek(id, buffer)?;
        let socket = self.socket(id);
        socket.received.drain(..size);
        // The window has opened.
        if let Some(peer) = socket.peer {
            self.offer(peer);
        }
        Ok(size)
    }

    pub(crate) fn shut_down(&mut self, id: SocketId) {
        let socket = self.socket(id);
        if matches!(socket.state, State::Open) && socket.shutdown == Shutdown::No {
            socket.shutdown = Shutdown::Pending;
            self.offer(id);
        }
    }

    pub(crate) fn close(&mut self, id: SocketId) {
        let socket = self.socket(id);
        socket.is_closed = true;
        match &mut socket.state {
            State::Open if socket.received.is_empty() => self.shut_down(id),
            State::Open => {
                socket.unsent.clear();
                socket.shutdown = Shutdown::Sent;
                self.transmit(id, Payload::Reset);
            }
            State::Listening(waiting) => {
                for connection in std::mem::take(waiting) {
                    self.close(connection);
                }
            }
            _ => socket.wire.clear(),
        }
        self.remove_if_done(id);
    }

    /// The epoll events that are true of a socket.
    pub(crate) fn readiness(&mut self, id: SocketId) -> u32 {
        let buffer_bytes = self.buffer_bytes;
        let socket = self.socket(id);
        let mut events = 0;
        match &socket.state {
            State::Listening(waiting) if !waiting.is_empty() => events |= libc::EPOLLIN,
            State::Failed(_) => events |= libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLERR | libc::EPOLLHUP,
            State::Open if socket.has_room(buffer_bytes) => events |= libc::EPOLLOUT,
            _ => {}
        }
        if !socket.received.is_empty() {
            events |= libc::EPOLLIN;
        }
        if socket.has_peer_finished {
            events |= libc::EPOLLIN | libc::EPOLLRDHUP;
        }
        events as u32
    }

    /// Resets all connections of a host at both ends, as a router that restarts does.
    pub(crate) fn break_connections(&mut self, host: Host) {
        let is_affected = |socket: &Socket| socket.host == host || socket.remote_host() == Some(host);
        let affected = self.sockets.iter().filter(|(_, socket)| is_affected(socket) && socket.peer.is_some());
        for id in affected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.fail(id, Errno(libc::ECONNRESET));
        }
    }

    /// Forgets all sockets of a host without telling their peers.
    pub(crate) fn lose_sockets(&mut self, host: Host) {
        self.sockets.retain(|_, socket| socket.host != host);
    }
}

/// The movement of packets.
impl Network {
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first_key_value().map(|((time, _), _)| *time)
    }

    pub(crate) fn take_changed(&mut self) -> Option<SocketId> {
        self.changed.pop_front()
    }

    /// Does all that is due.
    pub(crate) fn advance(&mut self, now: Duration) {
        self.now = now;
        while let Some(first) = self.timers.first_entry()
            && first.key().0 <= now
        {
            match first.remove() {
                Timer::Arrival(id) => self.deliver_due_packets(id),
                Timer::Connect(id) => {
                    if self.sockets.get(&id).is_some_and(|socket| matches!(socket.state, State::Connecting)) {
                        self.fail(id, Errno(libc::ETIMEDOUT));
                    }
                }
                Timer::Uplink(host) => {
                    self.interface(host).has_timer = false;
                    self.fill_uplink(host);
                }
            }
        }
    }

    fn set_timer(&mut self, time: Duration, timer: Timer) {
        self.serial += 1;
        self.timers.insert((time, self.serial), timer);
    }

    fn find_listener(&self, address: SocketAddrV4) -> Option<SocketId> {
        let listens = |socket: &Socket| matches!(socket.state, State::Listening(_)) && socket.local == address;
        self.sockets.iter().find(|(_, socket)| listens(socket)).map(|(id, _)| *id)
    }

    /// Lets a socket wait for the uplink, if it has something to send.
    fn offer(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get(&id) else { return };
        if socket.unsent.is_empty() && socket.shutdown != Shutdown::Pending {
            return;
        }
        let host = socket.host;
        let senders = &mut self.interface(host).senders;
        if !senders.contains(&id) {
            senders.push_back(id);
        }
        self.fill_uplink(host);
    }

    fn fill_uplink(&mut self, host: Host) {
        let now = self.now;
        loop {
            let interface = self.interface(host);
            let room_at = interface.free_at.saturating_sub(interface.link.queue);
            if room_at > now {
                if !std::mem::replace(&mut interface.has_timer, true) {
                    self.set_timer(room_at, Timer::Uplink(host));
                }
                return;
            }
            let Some(id) = interface.senders.pop_front() else { return };
            let segment_bytes = (interface.link.bytes_per_second as f64 * SEGMENT_TIME.as_secs_f64()) as usize;
            if self.send_segment(id, segment_bytes.clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES)) {
                self.interface(host).senders.push_back(id);
            }
        }
    }

    /// Returns whether the socket could send something.
    fn send_segment(&mut self, id: SocketId, max_bytes: usize) -> bool {
        let Some(socket) = self.sockets.get(&id) else { return false };
        let window = match socket.peer.and_then(|peer| self.sockets.get(&peer)) {
            Some(peer) => peer.receive_buffer_bytes.saturating_sub(peer.received.len()),
            None => self.buffer_bytes,
        };
        let size = socket.unsent.len().min(max_bytes).min(window.saturating_sub(socket.unacknowledged_bytes));
        let socket = self.socket(id);
        if socket.unsent.is_empty() && socket.shutdown == Shutdown::Pending {
            socket.shutdown = Shutdown::Sent;
            self.transmit(id, Payload::Finish);
        } else if size > 0 {
            let mut bytes = vec![0; size];
            socket.unsent.read_exact(&mut bytes).expect("the buffer has enough bytes");
            socket.unacknowledged_bytes += size;
            self.transmit(id, Payload::Data(bytes));
            self.report_room(id);
        }
        size > 0
    }

    fn report_room(&mut self, id: SocketId) {
        let buffer_bytes = self.buffer_bytes;
        let socket = self.socket(id);
        if socket.wants_room && socket.has_room(buffer_bytes) {
            socket.wants_room = false;
            self.changed.push_back(id);
        }
    }

    /// Puts a packet on a socket's wire.
    fn transmit(&mut self, id: SocketId, payload: Payload) {
        let now = self.now;
        let from = self.socket(id).host;
        let to = self.socket(id).remote_host().expect("the socket is connected");
        let mut due = now;
        if from != to {
            let size = if let Payload::Data(bytes) = &payload { bytes.len() } else { 0 };
            let far_delay = self.interface(to).link.delay;
            let interface = self.interface(from);
            let sending = Duration::from_secs_f64(size as f64 / interface.link.bytes_per_second as f64);
            *interface.sent_bytes.entry(to).or_default() += size as u64;
            interface.free_at = interface.free_at.max(now) + sending;
            due = interface.free_at + interface.link.delay + far_delay;
        }
        let wire = &mut self.socket(id).wire;
        wire.push_back(Packet { due, payload });
        if wire.len() == 1 {
            self.set_timer(due, Timer::Arrival(id));
        }
    }

    fn deliver_due_packets(&mut self, id: SocketId) {
        let now = self.now;
        while let Some(socket) = self.sockets.get(&id)
            && let Some(first) = socket.wire.front()
        {
            if first.due > now {
                return self.set_timer(first.due, Timer::Arrival(id));
            }
            if !self.gets_through(socket, &first.payload) {
                return self.retransmit_later(id);
            }
            let socket = self.socket(id);
            socket.lost_since = None;
            let packet = socket.wire.pop_front().expect("the wire has a packet");
            // A packet that the delivery puts on an empty wire sets its own timer.
            let was_last = socket.wire.is_empty();
            self.deliver(id, packet.payload);
            if was_last {
                break;
            }
        }
        self.remove_if_done(id);
    }

    fn gets_through(&self, socket: &Socket, payload: &Payload) -> bool {
        let to = socket.remote_host().expect("the socket is connected");
        let sender = &self.interfaces[&socket.host];
        let receiver = &self.interfaces[&to];
        let is_filtered = matches!(payload, Payload::Connect) && !receiver.link.accepts_connections;
        to == socket.host || !(sender.is_down || receiver.is_down || sender.cut_to.contains(&to) || is_filtered)
    }

    fn retransmit_later(&mut self, id: SocketId) {
        let now = self.now;
        let socket = self.socket(id);
        let waited = now - *socket.lost_since.get_or_insert(now);
        let timeout = socket.user_timeout;
        if waited >= timeout {
            return self.fail(id, Errno(libc::ETIMEDOUT));
        }
        // Each pause is as long as all before it.
        let pause = (waited + FIRST_RETRANSMISSION).min(MAX_RETRANSMISSION).min(timeout - waited);
        self.set_timer(now + pause, Timer::Arrival(id));
    }

    fn deliver(&mut self, from: SocketId, payload: Payload) {
        if let Payload::Connect = payload {
            return self.answer_connect(from);
        }
        let peer = self.socket(from).peer.filter(|peer| self.sockets.contains_key(peer));
        let Some(to) = peer else {
            if matches!(payload, Payload::Data(_) | Payload::Accept) {
                self.refuse(from);
            }
            return;
        };
        let receiver = self.socket(to);
        let is_failed = matches!(receiver.state, State::Failed(_));
        match payload {
            Payload::Data(_) if receiver.is_closed || is_failed => return self.refuse(from),
            _ if is_failed => return,
            Payload::Connect => {}
            Payload::Accept => {
                receiver.state = State::Open;
                receiver.peer = Some(from);
            }
            Payload::Data(bytes) => {
                receiver.received.extend(&bytes);
                self.transmit(to, Payload::Acknowledge(bytes.len()));
            }
            Payload::Acknowledge(size) => {
                receiver.unacknowledged_bytes -= size;
                self.report_room(to);
                return self.offer(to);
            }
            Payload::Finish => receiver.has_peer_finished = true,
            Payload::Reset if matches!(receiver.state, State::Connecting) => self.fail(to, Errno(libc::ECONNREFUSED)),
            Payload::Reset => self.fail(to, Errno(libc::ECONNRESET)),
        }
        self.changed.push_back(to);
    }

    /// Creates the other end of a socket's connection.
    fn create_peer(&mut self, of: SocketId) -> SocketId {
        let first = self.socket(of);
        let remote = first.local;
        let local = first.remote.expect("the socket is connected");
        let id = self.create(Host::at(*local.ip()).expect("the address is a host's"));
        let socket = self.socket(id);
        socket.local = local;
        socket.remote = Some(remote);
        socket.peer = Some(of);
        socket.state = State::Open;
        id
    }

    fn answer_connect(&mut self, client: SocketId) {
        let address = self.socket(client).remote.expect("the socket is connecting");
        let Some(listener) = self.find_listener(address) else { return self.refuse(client) };
        let server = self.create_peer(client);
        self.transmit(server, Payload::Accept);
        if let State::Listening(waiting) = &mut self.socket(listener).state {
            waiting.push_back(server);
        }
        self.changed.push_back(listener);
    }

    /// Answers a packet that no socket wants with a reset.
    fn refuse(&mut self, sender: SocketId) {
        let answering = self.create_peer(sender);
        self.socket(answering).is_closed = true;
        self.transmit(answering, Payload::Reset);
    }

    fn fail(&mut self, id: SocketId, errno: Errno) {
        let socket = self.socket(id);
        socket.state = State::Failed(errno);
        socket.shutdown = Shutdown::Sent;
        socket.unsent.clear();
        socket.wire.clear();
        self.changed.push_back(id);
        self.remove_if_done(id);
    }

    fn remove_if_done(&mut self, id: SocketId) {
        let is_done =
            |socket: &Socket| socket.is_closed && socket.wire.is_empty() && socket.shutdown != Shutdown::Pending;
        if self.sockets.get(&id).is_some_and(is_done) {
            self.sockets.remove(&id);
        }
    }
}

impl Socket {
    fn remote_host(&self) -> Option<Host> {
        Host::at(*self.remote?.ip())
    }

    /// As on Linux, a full send buffer counts as writable once a third of it has drained.
    fn has_room(&self, buffer_bytes: usize) -> bool {
        self.unsent.len() + self.unacknowledged_bytes <= buffer_bytes / 3 * 2
            && self.unsent.len() < self.max_unsent_bytes / 2
    }
}
