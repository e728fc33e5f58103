//! Listens for other nodes, and saves the address for the next mount.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use nexus::zones::DEFAULT_PORT;
use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;

use super::{ZoneAddress, Zones, addresses};

/// The most addresses of its own that a node advertises. Members and invitations accept no more.
const MAX_ADVERTISED: usize = 16;

impl Zones {
    fn address_file(&self) -> PathBuf {
        self.volume.path().join("zones").join("listen")
    }

    pub(super) fn saved_address(&self) -> CodedResult<Option<ZoneAddress>> {
        let saved = state_file::read_text(&self.address_file(), |text| {
            let mut lines = text.lines();
            Some(ZoneAddress { listen: lines.next()?.parse().ok()?, advertised: lines.map(str::to_owned).collect() })
        });
        saved.context("the last address is unknown, so give --listen")
    }

    pub(super) fn listen(&self, address: SocketAddr, advertised: Vec<String>) -> CodedResult<()> {
        let bound = self.volume.zone_manager().listen(address, Vec::new())?;
        // Only configured addresses are saved, because the machine's own can change.
        let addresses = if advertised.is_empty() { reachable(bound) } else { advertised.clone() };
        let node = self.volume.zone_manager().node()?;
        node.advertise(addresses.clone());
        *self.wildcard.lock() = Some(bound).filter(|bound| advertised.is_empty() && bound.ip().is_unspecified());
        tracing::info!("listening for other nodes at {bound}, advertising {}", addresses.join(", "));
        let kept = SocketAddr::new(address.ip(), bound.port());
        let lines: Vec<String> = std::iter::once(kept.to_string()).chain(advertised).collect();
        let dir = self.volume.path().join("zones");
        let text = lines.join("\n") + "\n";
        // Listening at the usual address must not depend on free space.
        if std::fs::read(self.address_file()).is_ok_and(|saved| saved == text.as_bytes()) {
            return Ok(());
        }
        let written = std::fs::create_dir_all(&dir)
            .and_then(|()| AtomicFile::new(&self.address_file()).write(text.as_bytes(), SyncScope::Full).map(drop));
        written.with_context(|| format!("cannot write {}", self.address_file().display()))
    }

    /// Advertises the machine's addresses anew if they have changed, as a laptop's do.
    pub(super) fn follow_own_addresses(&self) {
        let (Some(bound), Some(node)) = (*self.wildcard.lock(), self.volume.zone_manager().running_node()) else {
            return;
        };
        // Without a network, the old addresses are the best guess.
        let addresses = own_addresses(bound);
        if !addresses.is_empty() && addresses != node.addresses() {
            tracing::info!("this machine's addresses have changed: advertising {}", addresses.join(", "));
            node.advertise(addresses);
        }
    }

    /// Starts listening on all interfaces unless the node already listens. Creating or joining a zone needs this.
    pub(super) fn ensure_listening(&self) -> CodedResult<()> {
        if self.volume.zone_manager().running_node().is_some_and(|node| node.listening().is_some()) {
            self.follow_own_addresses();
            return Ok(());
        }
        // The other members expect this node at the saved address, which a new one would replace.
        self.saved_address()?;
        let has_ipv6 = addresses::own().iter().any(IpAddr::is_ipv6);
        let wildcard = if has_ipv6 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
        let any = |port| SocketAddr::new(wildcard, port);
        // Another daemon on this machine may be using the default port.
        self.listen(any(DEFAULT_PORT), Vec::new()).or_else(|_| self.listen(any(0), Vec::new()))
    }
}

/// The addresses to advertise for a listener on `bound`: that address, or the machine's own if it is a wildcard.
fn reachable(bound: SocketAddr) -> Vec<String> {
    if !bound.ip().is_unspecified() {
        return vec![bound.to_string()];
    }
    let found = own_addresses(bound);
    if found.is_empty() { vec![format!("127.0.0.1:{}", bound.port())] } else { found }
}

/// The machine's addresses at which a listener on the wildcard `bound` accepts connections.
fn own_addresses(bound: SocketAddr) -> Vec<String> {
    let usable = addresses::own().into_iter().filter(|ip| ip.is_ipv4() || bound.is_ipv6());
    usable.take(MAX_ADVERTISED).map(|ip| SocketAddr::new(ip, bound.port()).to_string()).collect()
}
