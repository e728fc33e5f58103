//! Sets up the sandbox's network namespace, from inside.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use crate::monitor;
use crate::stand_in::{OWN_V4, OWN_V6};

/// The loopback interface has this index in every namespace.
const LOOPBACK_INDEX: u32 = 1;
const CREATE: i32 = libc::NLM_F_CREATE | libc::NLM_F_REPLACE;

/// Makes every address local in the calling process's network namespace, which must be new and empty. It needs the
/// capabilities of that namespace, and a writable `/proc/sys` in order to let the command bind ports below 1024.
///
/// Returns the monitor for [`Relay::start`](crate::Relay::start), or `None` if Linux provides none. The command must
/// not inherit it.
pub fn prepare_namespace() -> io::Result<Option<OwnedFd>> {
    let netlink = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    // struct ifinfomsg: family and type, index, flags, and the mask of the flags to change.
    let up = libc::IFF_UP as u32;
    request(&netlink, libc::RTM_NEWLINK, 0, &[0, LOOPBACK_INDEX, up, up].map(u32::to_ne_bytes).concat())?;
    make_local(&netlink, OWN_V4.into())?;
    // IPv6 may be absent or disabled.
    let _ = make_local(&netlink, OWN_V6.into());
    let _ = std::fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    Ok(monitor::create().ok())
}

/// Adds the address `own`, and a local route for its whole family.
fn make_local(netlink: &OwnedFd, own: IpAddr) -> io::Result<()> {
    let family = if own.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u8;
    let octets = match own {
        IpAddr::V4(own) => own.octets().to_vec(),
        IpAddr::V6(own) => own.octets().to_vec(),
    };
    let index = LOOPBACK_INDEX.to_ne_bytes();

    // With AI_ADDRCONFIG, getaddrinfo(3) ignores a family that has only a loopback address.
    // struct ifaddrmsg: family, prefix length, flags, scope and index.
    let header = [family, 8 * octets.len() as u8, libc::IFA_F_NODAD as u8, libc::RT_SCOPE_UNIVERSE];
    let address = [&header[..], &index, &attribute(libc::IFA_LOCAL, &octets)].concat();
    request(netlink, libc::RTM_NEWADDR, CREATE, &address)?;

    // struct rtmsg: family, two prefix lengths, type of service, table, protocol, scope, type and flags.
    let header = [family, 0, 0, 0, libc::RT_TABLE_LOCAL, libc::RTPROT_BOOT, libc::RT_SCOPE_HOST, libc::RTN_LOCAL];
    let route = [&header[..], &[0; 4], &attribute(libc::RTA_OIF, &index)].concat();
    request(netlink, libc::RTM_NEWROUTE, CREATE, &route)
}

/// Encodes an attribute whose length is a multiple of four.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat()
}

/// Sends one request to Linux, and waits for its result.
fn request(netlink: &OwnedFd, kind: u16, flags: i32, body: &[u8]) -> io::Result<()> {
    // struct nlmsghdr: length, type, flags, sequence number and sender.
    let length = 16 + body.len() as u32;
    let flags = (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat();
    rustix::net::send(netlink, &message, SendFlags::empty())?;

    // The reply is a header and a negated errno.
    let mut reply = [0; 20];
    rustix::net::recv(netlink, &mut reply, RecvFlags::empty())?;
    let [.., a, b, c, d] = reply;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(-errno)),
    }
}
