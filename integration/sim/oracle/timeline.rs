//! [`Timeline`]: when each fault was in force, and which failures that explains.

use std::time::Duration;

use crate::cluster::Topology;
use crate::cluster::faults::Fault;

/// How long the effects of a fault may last. TCP can pause for as long as a cut has lasted, and `status` remembers a
/// failed request to a store for a minute.
const RECOVERY_TIME: Duration = Duration::from_secs(130);
/// S3 refuses the requests of a clock that is further off.
const MAX_STORE_SKEW_SECONDS: i64 = 15 * 60;

pub(crate) struct Timeline {
    pub topology: Topology,
    periods: Vec<Period>,
}

struct Period {
    fault: Fault,
    began: Duration,
    ended: Option<Duration>,
}

/// What an operation needs in order to succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    /// It replaces a whole file, which a member of an eventual zone can do on its own.
    OwnDisk,
    /// It frees space, which a full store must not prevent (I30).
    NoSpace,
    Everything,
}

impl Timeline {
    pub(super) fn new(topology: Topology) -> Timeline {
        Timeline { topology, periods: Vec::new() }
    }

    /// Returns the number to pass to [`Timeline::end`].
    pub(crate) fn begin(&mut self, fault: Fault) -> usize {
        self.periods.push(Period { fault, began: nexus_sim_os::now(), ended: None });
        self.periods.len() - 1
    }

    pub(crate) fn end(&mut self, number: usize) {
        self.periods[number].ended = Some(nexus_sim_os::now());
    }

    fn first_begin(&self, since: Duration, is_wanted: impl Fn(Fault) -> bool) -> Option<Duration> {
        self.periods.iter().find(|period| period.began >= since && is_wanted(period.fault)).map(|period| period.began)
    }

    pub(super) fn first_power_loss(&self, member: usize, since: Duration) -> Option<Duration> {
        self.first_begin(since, |fault| fault == Fault::PowerLoss { host: member })
    }

    pub(super) fn first_end_of_daemon(&self, member: usize, since: Duration) -> Option<Duration> {
        self.first_begin(since, |fault| fault.ends_daemon() && fault.host() == Some(member))
    }

    /// When the store last lost an object, if it is missing now.
    pub(crate) fn object_missing_since(&self) -> Option<Duration> {
        let is_missing = |period: &&Period| matches!(period.fault, Fault::ObjectLost { .. }) && period.ended.is_none();
        self.periods.iter().rfind(is_missing).map(|period| period.began)
    }

    pub(crate) fn has_had(&self, is_wanted: impl Fn(Fault) -> bool) -> bool {
        self.periods.iter().any(|period| is_wanted(period.fault))
    }

    /// Whether a fault can be a reason for anything to fail. Being slow is none (I32), nor is a clock that is a little off.
    fn is_disruptive(&self, fault: Fault) -> bool {
        match fault {
            Fault::Delay { .. } | Fault::SlowUplink { .. } => false,
            Fault::WrongClock { ahead_seconds, .. } => {
                self.topology.has_store() && ahead_seconds.abs() > MAX_STORE_SKEW_SECONDS
            }
            _ => true,
        }
    }

    /// Whether the members have always been able to work together.
    pub(crate) fn is_undisturbed(&self) -> bool {
        !self.has_had(|fault| self.is_disruptive(fault))
    }

    /// The faults that may have affected anything since a time. What a lost object has damaged can stay so until a scrub.
    fn faults_since(&self, since: Duration) -> impl Iterator<Item = Fault> {
        let lasts = move |period: &&Period| {
            matches!(period.fault, Fault::ObjectLost { .. })
                || period.ended.is_none_or(|ended| ended + RECOVERY_TIME > since)
        };
        self.periods.iter().filter(lasts).map(|period| period.fault)
    }

    pub(crate) fn is_calm_since(&self, since: Duration) -> bool {
        !self.faults_since(since).any(|fault| self.is_disruptive(fault))
    }

    /// Whether any fault may show in `status`, as even a slow link does while content waits for it.
    pub(crate) fn has_any_fault_since(&self, since: Duration) -> bool {
        self.faults_since(since).next().is_some()
    }

    /// Whether a fault is a reason for the failure of an operation that a member began at a time.
    pub(crate) fn explains_failure(&self, member: usize, need: Need, began: Duration) -> bool {
        let mut faults: Vec<Fault> = self.faults_since(began).filter(|fault| self.is_disruptive(*fault)).collect();
        match need {
            Need::OwnDisk if self.topology.is_eventual() => {
                faults.retain(|fault| matches!(fault, Fault::FullDisk { host, .. } if *host == member));
            }
            // The quorum goes on without one other member.
            Need::OwnDisk if self.topology == Topology::Strong => {
                let absent = faults.first().and_then(|fault| fault.host()).filter(|host| *host != member);
                let is_absence = |fault: &Fault| {
                    let stops = matches!(fault, Fault::Asleep { .. } | Fault::FullDisk { .. } | Fault::Isolated { .. });
                    (stops || fault.ends_daemon()) && fault.host() == absent
                };
                if faults.iter().all(is_absence) {
                    return false;
                }
            }
            Need::NoSpace => {
                // The ballast pays for one full store. A second cut of the quota can come before it is back.
                if let Some(first) = faults.iter().position(|fault| matches!(fault, Fault::StoreFull { .. })) {
                    faults.remove(first);
                }
            }
            _ => {}
        }
        !faults.is_empty()
    }
}
