//! Reserves TCP ports for servers that are stopped and restarted on the same address.
//!
//! Other test processes respect the reservation, and the ports are below the range that Linux uses for outgoing
//! connections.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Mutex, PoisonError};

use crate::failure::{Check, fail};

const RANGE: Range<u16> = 20_000..30_000;

/// Abstract Unix sockets that mark ports as reserved until this process exits.
static TAKEN: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());

/// Reserves a free port for the lifetime of this process.
pub fn own() -> Check<u16> {
    for port in RANGE {
        let name = SocketAddr::from_abstract_name(format!("nexus-suite-port-{port}"))?;
        let Ok(claim) = UnixListener::bind_addr(&name) else { continue };
        TAKEN.lock().unwrap_or_else(PoisonError::into_inner).push(claim);
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return Ok(port);
        }
    }
    fail!("no port is free between {} and {}", RANGE.start, RANGE.end)
}

/// Reserves a port and returns it as a loopback `HOST:PORT` address.
pub fn address() -> Check<String> {
    Ok(format!("{}:{}", Ipv4Addr::LOCALHOST, own()?))
}
