//! Connects a sandbox that has network rules to its relay.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nexus_relay::{RESOLV_CONF, Relay, Rules};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::channel::{Channel, Message};
use crate::{Error, FileCopy, Sandbox};

/// What a sandbox with network rules must not get of the host. It is read outside, where /proc shows the host's sockets.
#[derive(Default)]
pub(crate) struct HostNetwork {
    /// The resolver's settings, which send every name to the relay.
    pub settings: Vec<FileCopy>,
    /// The Unix sockets that the command was not given.
    pub sockets: Vec<PathBuf>,
}

impl HostNetwork {
    pub(crate) fn read(sandbox: &Sandbox) -> HostNetwork {
        if sandbox.network.is_empty() {
            return HostNetwork::default();
        }
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let hosts = std::fs::read("/etc/hosts").unwrap_or_default();
        let aliases = loopback_names(&String::from_utf8_lossy(&hosts), &host, &sandbox.network);
        let switch = std::fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
        let switch =
            switch.lines().filter(|line| !line.trim_start().starts_with("hosts:")).chain(["hosts: files dns\n"]);
        let file = |path: &str, content: String| FileCopy { path: path.into(), content: content.into_bytes() };
        let given: Vec<_> =
            sandbox.read.iter().chain(&sandbox.write).filter_map(|path| path.canonicalize().ok()).collect();
        HostNetwork {
            settings: vec![
                file("/etc/resolv.conf", RESOLV_CONF.to_owned()),
                file("/etc/hosts", format!("127.0.0.1 localhost {host}\n::1 localhost\n{aliases}")),
                file("/etc/nsswitch.conf", switch.collect::<Vec<_>>().join("\n")),
            ],
            sockets: host_sockets().into_iter().filter(|path| !given.iter().any(|dir| path.starts_with(dir))).collect(),
        }
    }
}

/// The entries of a hosts file for loopback, which mean the sandbox's own. All other names must go to the relay.
fn loopback_names(hosts: &str, hostname: &str, network: &[Rules]) -> String {
    let rules: Vec<_> = network.iter().flat_map(|rules| &rules.allow_host).collect();
    // With rules for a name and for its address or a local port, the user means this machine's server. That may have a
    // secret, which only the relay can add.
    let allows_address = rules.iter().any(|rule| ["127.", "::1", "[::1"].iter().any(|start| rule.starts_with(start)));
    let allows_loopback = allows_address || network.iter().any(|rules| !rules.allow_local.is_empty());
    let has_rule =
        |name: &str| rules.iter().any(|rule| rule.split(':').next().unwrap_or(rule).eq_ignore_ascii_case(name));
    let mut entries = String::new();
    for line in hosts.lines() {
        let mut words = line.split('#').next().unwrap_or(line).split_whitespace();
        let Some(Ok(address)) = words.next().map(str::parse::<IpAddr>) else { continue };
        for name in words.filter(|name| !["localhost", hostname].contains(name)) {
            if address.is_loopback() && !(allows_loopback && has_rule(name)) {
                entries += &format!("{address} {name}\n");
            }
        }
    }
    entries
}

/// The paths to which Unix sockets are bound in this network namespace.
pub fn host_sockets() -> Vec<PathBuf> {
    let table = std::fs::read("/proc/net/unix").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let mut paths: Vec<_> =
        table.lines().filter_map(|line| Some(Path::new("/").join(line.split_once(" /")?.1))).collect();
    paths.sort();
    paths.dedup();
    paths
}

/// Starts the relay. It asks init for sockets on `sockets`.
pub(crate) fn start_relay(sandbox: &Sandbox, sockets: Channel, packets: Option<OwnedFd>) -> Result<Relay, Error> {
    let sockets = Mutex::new(sockets);
    let inside = move |family: AddressFamily, kind: SocketType| {
        let channel = sockets.lock();
        channel.send(&Message::Socket { family: family.as_raw(), kind: kind.as_raw() }, &[])?;
        let socket = channel.receive()?.and_then(|(_, mut fds)| fds.pop());
        socket.ok_or_else(|| io::Error::other("the sandbox gives no socket of this kind"))
    };
    Relay::start(&sandbox.network, Box::new(inside), packets, sandbox.interceptor.clone())
        .map_err(|error| Error::Confine(error.to_string()))
}

/// Answers one request of the relay, as init. Returns whether there may be more.
pub(crate) fn give_socket(sockets: &Channel) -> io::Result<bool> {
    let Some((Message::Socket { family, kind }, _)) = sockets.receive()? else { return Ok(false) };
    let family = AddressFamily::from_raw(family);
    let socket = rustix::net::socket_with(family, SocketType::from_raw(kind), SocketFlags::CLOEXEC, None);
    sockets.send(&Message::Continue, socket.as_ref().ok().map(AsFd::as_fd).as_slice()).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_for_loopback_goes_to_the_relay_only_if_it_and_this_machine_are_allowed() {
        let is_own = |hosts: &[&str], allow_local: &[u16]| {
            let allow_host = hosts.iter().map(|host| host.to_string()).collect();
            let rules = Rules { allow_host, allow_local: allow_local.to_vec(), ..Rules::default() };
            loopback_names("127.0.0.1 localhost model.test\n", "laptop", &[rules]).contains("model.test")
        };
        assert!(is_own(&[], &[]));
        assert!(is_own(&[], &[8443]));
        assert!(is_own(&["model.test:8443"], &[]));
        assert!(!is_own(&["model.test:8443", "127.0.0.1:8443"], &[]));
        assert!(!is_own(&["model.test:8443"], &[8443]));
    }
}
