//! Learns of the connections and datagrams that Linux refused in the sandbox, where nothing listened.
//!
//! Linux answers such a SYN with a reset whose sequence number is zero, and such a datagram with an ICMP "port
//! unreachable". Raw sockets get a copy of both. They are used only to report, never to enforce.
//!
//! One packet socket could see the same, but closing it waits for an RCU grace period, which would delay the end of
//! every run. The four raw sockets travel as one descriptor: a Unix socket in whose queue they wait.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Tcp4,
    Icmp4,
    Tcp6,
    Icmp6,
}

/// IPv6 comes last, because it may be absent.
const KINDS: [Kind; 4] = [Kind::Tcp4, Kind::Icmp4, Kind::Tcp6, Kind::Icmp6];

/// Creates the sockets in the current namespace.
pub(crate) fn create() -> io::Result<OwnedFd> {
    let sockets: Vec<Socket> = KINDS.into_iter().map_while(|kind| raw_socket(kind).ok()).collect();
    if sockets.is_empty() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let descriptors: Vec<BorrowedFd> = sockets.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(KINDS.len()))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let (sender, receiver) = UnixDatagram::pair()?;
    rustix::net::sendmsg(sender, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(receiver.into())
}

fn raw_socket(kind: Kind) -> io::Result<Socket> {
    let socket = match kind {
        Kind::Tcp4 => Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)),
        Kind::Icmp4 => Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)),
        Kind::Tcp6 => Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::TCP)),
        Kind::Icmp6 => Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)),
    }?;
    // Only IPv4 sockets see the IP header, which has no options in a reset.
    match kind {
        Kind::Tcp4 => socket.attach_filter(&reset_filter(20))?,
        Kind::Tcp6 => socket.attach_filter(&reset_filter(0))?,
        Kind::Icmp4 | Kind::Icmp6 => {}
    }
    // Linux caps this at its configured maximum.
    socket.set_recv_buffer_size(1 << 20)?;
    Ok(socket)
}

/// Passes the segments that have RST and ACK set and the sequence number zero.
fn reset_filter(tcp_offset: u32) -> [SockFilter; 6] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
    let load = |size: u32, offset| SockFilter::new((BPF_LD | size | BPF_ABS) as u16, 0, 0, tcp_offset + offset);
    let skip_unless = |value, count| SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, count, value);
    let keep = |length_bytes| SockFilter::new(BPF_RET as u16, 0, 0, length_bytes);
    [load(BPF_B, 13), skip_unless(0x14, 3), load(BPF_W, 4), skip_unless(0, 1), keep(64), keep(0)]
}

/// One raw socket.
pub(crate) struct Monitor {
    pub socket: OwnedFd,
    kind: Kind,
}

impl Monitor {
    /// Takes the sockets out of the descriptor that [`create`] returned.
    pub(crate) fn unpack(bundle: OwnedFd) -> io::Result<Vec<Self>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(KINDS.len()))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        rustix::net::recvmsg(bundle, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?;
        let Some(RecvAncillaryMessage::ScmRights(sockets)) = control.drain().next() else { return Ok(Vec::new()) };
        Ok(sockets.zip(KINDS).map(|(socket, kind)| Self { socket, kind }).collect())
    }

    pub(crate) fn is_for_udp(&self) -> bool {
        matches!(self.kind, Kind::Icmp4 | Kind::Icmp6)
    }

    /// Reads one packet without waiting. Returns the refused destination, if the packet names one.
    pub(crate) fn read(&self) -> io::Result<Option<SocketAddr>> {
        let mut packet = [0; 128];
        let (length, _, sender) = rustix::net::recvfrom(&self.socket, &mut packet, RecvFlags::DONTWAIT)?;
        let sender = sender.and_then(|sender| SocketAddr::try_from(sender).ok());
        Ok(sender.and_then(|sender| refused_destination(self.kind, packet.get(..length)?, sender.ip())))
    }
}

fn refused_destination(kind: Kind, packet: &[u8], sender: IpAddr) -> Option<SocketAddr> {
    let with_port = |address, port| Some(SocketAddr::new(address, u16::from_be_bytes(port)));
    match kind {
        Kind::Tcp4 => with_port(sender, field(after_ipv4_header(packet)?, 0)?),
        Kind::Tcp6 => with_port(sender, field(packet, 0)?),
        // After its type, its code and six more bytes, an ICMP error quotes the refused packet.
        Kind::Icmp4 => {
            let quoted = after_ipv4_header(packet)?.strip_prefix(&[3, 3])?.get(6..)?;
            with_port(field::<4>(quoted, 16)?.into(), field(after_ipv4_header(quoted)?, 2)?)
        }
        Kind::Icmp6 => {
            let quoted = packet.strip_prefix(&[1, 4])?.get(6..)?;
            with_port(field::<16>(quoted, 24)?.into(), field(quoted, 42)?)
        }
    }
}

fn after_ipv4_header(packet: &[u8]) -> Option<&[u8]> {
    packet.get(4 * usize::from(packet.first()? & 0xf)..)
}

fn field<const N: usize>(packet: &[u8], offset: usize) -> Option<[u8; N]> {
    packet.get(offset..)?.first_chunk().copied()
}
