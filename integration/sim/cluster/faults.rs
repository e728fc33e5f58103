//! [`Fault`]: what can go wrong in a cluster, and how it begins and ends.

use std::time::Duration;

use nexus_sim_os::Host;

use super::Cluster;
use super::daemon::Daemon;
use super::store::ObjectKind;
use crate::run::violation;

/// Hosts are named by their index in [`Cluster::hosts`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Fault {
    /// No packet reaches or leaves a host.
    Isolated {
        host: usize,
    },
    /// No packet passes between two hosts.
    Cut {
        host: usize,
        peer: usize,
    },
    /// The packets of a host do not reach one other.
    OneWayCut {
        host: usize,
        peer: usize,
    },
    /// A member's connections are reset, and it accepts no new ones.
    Firewall {
        host: usize,
    },
    /// A host's connections are reset once.
    ConnectionsReset {
        host: usize,
    },
    Delay {
        host: usize,
        delay: Duration,
    },
    SlowUplink {
        host: usize,
        bytes_per_second: u64,
        queue: Duration,
    },
    /// Another program takes all but a few bytes of a member's disk.
    FullDisk {
        host: usize,
        free_bytes: u64,
    },
    /// SIGKILL. As after the next two, the daemon starts again when the fault ends.
    Killed {
        host: usize,
    },
    PowerLoss {
        host: usize,
    },
    Unmounted {
        host: usize,
    },
    /// A closed laptop.
    Asleep {
        host: usize,
    },
    WrongClock {
        host: usize,
        ahead_seconds: i64,
    },
    /// `zone offline`.
    OfflineByHand {
        host: usize,
    },
    /// The store's quota leaves only a few more bytes.
    StoreFull {
        free_bytes: u64,
    },
    /// The store answers every request with an error.
    StoreRefuses,
    /// The object returns when the fault ends.
    ObjectLost {
        kind: ObjectKind,
        choice: usize,
    },
}

impl Fault {
    /// The host that it befalls, unless it concerns the store's objects.
    pub(crate) fn host(self) -> Option<usize> {
        use Fault::*;
        match self {
            Isolated { host }
            | Cut { host, .. }
            | OneWayCut { host, .. }
            | Firewall { host }
            | ConnectionsReset { host }
            | Delay { host, .. }
            | SlowUplink { host, .. }
            | FullDisk { host, .. }
            | Killed { host }
            | PowerLoss { host }
            | Unmounted { host }
            | Asleep { host }
            | WrongClock { host, .. }
            | OfflineByHand { host } => Some(host),
            StoreFull { .. } | StoreRefuses | ObjectLost { .. } => None,
        }
    }

    pub(crate) fn ends_daemon(self) -> bool {
        matches!(self, Fault::Killed { .. } | Fault::PowerLoss { .. } | Fault::Unmounted { .. })
    }
}

impl Cluster {
    /// Has a fault in force while `work` runs.
    pub(crate) fn during<T>(&self, fault: Fault, work: impl FnOnce() -> T) -> T {
        self.begin(fault);
        let result = work();
        self.end(fault);
        result
    }

    pub(crate) fn begin(&self, fault: Fault) {
        tracing::info!("begins: {fault:?}");
        let hosts = self.hosts();
        match fault {
            Fault::Isolated { .. } | Fault::Cut { .. } | Fault::OneWayCut { .. } => self.set_cuts(fault, true),
            Fault::Firewall { host } => {
                hosts[host].change_link(|link| link.accepts_connections = false);
                hosts[host].break_connections();
            }
            Fault::ConnectionsReset { host } => hosts[host].break_connections(),
            Fault::Delay { host, delay } => hosts[host].change_link(|link| link.delay = delay),
            Fault::SlowUplink { host, bytes_per_second, queue } => hosts[host].change_link(|link| {
                link.bytes_per_second = bytes_per_second;
                link.queue = queue;
            }),
            Fault::FullDisk { host, free_bytes } => hosts[host].limit_free_space(Some(free_bytes)),
            Fault::Killed { host } => self.members[host].kill(),
            Fault::PowerLoss { host } => self.members[host].cut_power(),
            Fault::Unmounted { host } => {
                if let Err(error) = self.members[host].unmount() {
                    tracing::info!("the unmount has failed: {error}");
                }
            }
            Fault::Asleep { host } => hosts[host].suspend(),
            Fault::WrongClock { host, ahead_seconds } => hosts[host].set_clock_offset(ahead_seconds),
            Fault::OfflineByHand { host } => {
                if let Some(Err(error)) = self.members[host].try_run(Daemon::go_offline) {
                    tracing::info!("zone offline has failed: {error}");
                }
            }
            Fault::StoreFull { free_bytes } => self.store().set_quota(Some(self.store().used_bytes() + free_bytes)),
            Fault::StoreRefuses => self.store().set_refusing(true),
            Fault::ObjectLost { kind, choice } => self.store().lose(kind, choice),
        }
    }

    pub(crate) fn end(&self, fault: Fault) {
        tracing::info!("ends: {fault:?}");
        let hosts = self.hosts();
        match fault {
            Fault::Isolated { .. } | Fault::Cut { .. } | Fault::OneWayCut { .. } => self.set_cuts(fault, false),
            Fault::Firewall { host } => {
                hosts[host].change_link(|link| link.accepts_connections = self.setup.link(host).accepts_connections);
            }
            Fault::ConnectionsReset { .. } => {}
            Fault::Delay { host, .. } => hosts[host].change_link(|link| link.delay = self.setup.delay),
            Fault::SlowUplink { host, .. } => hosts[host].change_link(|link| {
                link.bytes_per_second = self.setup.link(host).bytes_per_second;
                link.queue = self.setup.link(host).queue;
            }),
            Fault::FullDisk { host, .. } => hosts[host].limit_free_space(None),
            Fault::Killed { host } | Fault::PowerLoss { host } | Fault::Unmounted { host } => {
                hosts[host].power_on();
                if let Err(error) = self.members[host].boot() {
                    violation!(Available, "{} cannot mount its volume: {error}", self.members[host].name);
                }
            }
            Fault::Asleep { host } => hosts[host].resume(),
            Fault::WrongClock { host, .. } => hosts[host].set_clock_offset(0),
            // The daemon may be down, or its disk full.
            Fault::OfflineByHand { host } => {
                while !matches!(self.members[host].try_run(Daemon::go_online), Some(Ok(()))) {
                    std::thread::sleep(Duration::from_secs(1));
                }
            }
            Fault::StoreFull { .. } => self.store().set_quota(None),
            Fault::StoreRefuses => self.store().set_refusing(false),
            Fault::ObjectLost { .. } => self.store().return_lost(),
        }
    }

    fn set_cuts(&self, fault: Fault, is_cut: bool) {
        let hosts = self.hosts();
        let both_ways = |one: Host, other: Host| {
            self.set_cut(one, other, is_cut);
            self.set_cut(other, one, is_cut);
        };
        match fault {
            Fault::Isolated { host } => hosts.iter().for_each(|other| both_ways(hosts[host], *other)),
            Fault::Cut { host, peer } => both_ways(hosts[host], hosts[peer]),
            Fault::OneWayCut { host, peer } => self.set_cut(hosts[host], hosts[peer], is_cut),
            _ => {}
        }
    }
}
