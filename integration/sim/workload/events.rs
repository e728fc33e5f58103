//! Makes the events of a plan happen, each on a thread of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nexus_sim_os::{self as os, Host, Task};
use parking_lot::Mutex;

use super::World;
use crate::checks;
use crate::cluster::faults::Fault;
use crate::plan::{Event, Mishap};

/// How long an unmount waits for the programs. If one still hangs then, it ends with the daemon.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// What only one fault at a time can have, because its end restores that. A later fault waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Power(usize),
    Delay(usize),
    Uplink(usize),
    Firewall(usize),
    Disk(usize),
    Clock(usize),
    Offline(usize),
    Quota,
    Service,
    Objects,
}

fn resource_of(fault: Fault) -> Option<Resource> {
    Some(match fault {
        Fault::Isolated { .. } | Fault::Cut { .. } | Fault::OneWayCut { .. } | Fault::ConnectionsReset { .. } => {
            return None;
        }
        Fault::Killed { host } | Fault::PowerLoss { host } | Fault::Unmounted { host } | Fault::Asleep { host } => {
            Resource::Power(host)
        }
        Fault::Delay { host, .. } => Resource::Delay(host),
        Fault::SlowUplink { host, .. } => Resource::Uplink(host),
        Fault::Firewall { host } => Resource::Firewall(host),
        Fault::FullDisk { host, .. } => Resource::Disk(host),
        Fault::WrongClock { host, .. } => Resource::Clock(host),
        Fault::OfflineByHand { host } => Resource::Offline(host),
        Fault::StoreFull { .. } => Resource::Quota,
        Fault::StoreRefuses => Resource::Service,
        Fault::ObjectLost { .. } => Resource::Objects,
    })
}

struct Stage {
    world: Arc<World>,
    resources: Mutex<BTreeMap<Resource, Arc<Mutex<()>>>>,
    /// When the programs are asked to end.
    work_ends: Duration,
}

pub(super) fn start(world: &Arc<World>) -> Vec<Task<()>> {
    let work_ends = os::now() + world.plan.duration;
    let stage = Arc::new(Stage { world: world.clone(), resources: Mutex::default(), work_ends });
    let mut tasks = Vec::new();
    for event in &world.plan.events {
        let Event { start, duration, mishap, .. } = *event;
        let mishaps = match mishap {
            Mishap::Blackout => {
                (0..world.cluster.members.len()).map(|host| Mishap::Fault(Fault::PowerLoss { host })).collect()
            }
            other => vec![other],
        };
        for mishap in mishaps {
            let stage = stage.clone();
            tasks.push(Host::DIRECTOR.spawn(move || {
                std::thread::sleep(start);
                match mishap {
                    Mishap::Fault(fault) => stage.with_fault(fault, || std::thread::sleep(duration)),
                    Mishap::Departure { host } => stage.depart(host, duration),
                    Mishap::Blackout => {}
                }
            }));
        }
    }
    tasks
}

impl Stage {
    fn with_fault(&self, fault: Fault, meanwhile: impl FnOnce()) {
        let World { cluster, oracle, .. } = &*self.world;
        let resource = resource_of(fault).map(|resource| self.resources.lock().entry(resource).or_default().clone());
        let _exclusive = resource.as_ref().map(|resource| resource.lock());
        if let Fault::Unmounted { host } = fault {
            self.world.end_programs(host, UNMOUNT_TIMEOUT);
        }
        let period = oracle.lock().timeline.begin(fault);
        cluster.during(fault, meanwhile);
        oracle.lock().timeline.end(period);
        if let Some(member) = fault.host()
            && fault.ends_daemon()
            && os::now() < self.work_ends
        {
            self.world.start_programs(member);
        }
    }

    fn depart(&self, member: usize, duration: Duration) {
        let Some(promise) = checks::departure::get_in_sync(&self.world, member) else { return };
        self.with_fault(Fault::Isolated { host: member }, || {
            promise.check_offline(&self.world);
            std::thread::sleep(duration);
        });
    }
}
