//! Limits the memory, processor time and processes of a sandbox with cgroups.
//!
//! Linux binds each controller either to a version 1 hierarchy or to the version 2 one, so each limit goes where its
//! controller is. In version 1 the sandbox gets a child of the caller's cgroup (`v1`). Version 2 allows no controllers
//! below a cgroup that has processes, so the sandbox gets a child of an ancestor (`v2`), or else of a new systemd scope
//! (`scope`). There it also gets a copy of the limits of the cgroups that it leaves.

mod group;
mod hierarchy;
mod scope;
#[cfg(test)]
mod tests;
pub(crate) mod units;
mod v1;
mod v2;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::unistd::Pid;

use self::group::{Counter, Group};
use self::hierarchy::Hierarchies;
use self::scope::Scope;
use crate::Error;

/// The largest value of `pids.max`.
const MAX_PIDS: u64 = 1 << 22;
/// A million processors. Linux rejects quotas that are far larger.
const MAX_CPU_THOUSANDTHS: u64 = 1_000_000_000;

/// What all processes of a sandbox may use together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Limits {
    /// Memory, including files in the private directories. With this limit the sandbox cannot use swap.
    pub memory_bytes: Option<u64>,
    /// Processor time, in thousandths of one processor.
    pub cpu_thousandths: Option<u64>,
    /// The number of the command's processes and threads.
    pub pids: Option<u64>,
}

/// The cgroups of one sandbox. Drop it after init has been reaped, or its directories stay until a later run.
pub(crate) struct Cgroup {
    watches: Vec<Watch>,
    /// Dropped before the scope that may contain them.
    _groups: Vec<Group>,
    _scope: Option<Scope>,
}

/// Remembers whether a limit was hit.
struct Watch {
    name: &'static str,
    counter: Counter,
    was_hit: AtomicBool,
}

impl Cgroup {
    /// Puts `init`, which must have no children yet, under the limits. Returns `None` if there are no limits.
    pub(crate) fn confine(init: Pid, limits: Limits) -> Result<Option<Cgroup>, Error> {
        let limits = to_cgroup_limits(limits)?;
        if limits.is_empty() {
            return Ok(None);
        }
        let hierarchies = Hierarchies::of(init).map_err(|cause| refusal(&limits, cause, "Mount /proc"))?;
        let mut groups = Vec::new();
        let mut watches = Vec::new();
        let mut in_v2 = Vec::new();
        for limit in limits {
            let Some(own) = hierarchies.v1(limit.controller) else {
                in_v2.push(limit);
                continue;
            };
            let counter = v1::confine(&own, init, limit, &mut groups).map_err(|cause| {
                let advice = "This machine uses cgroup v1, which needs root and a writable /sys/fs/cgroup. Provide \
                    both, boot with systemd.unified_cgroup_hierarchy=1";
                refusal(&[limit], cause, advice)
            })?;
            watches.push(Watch::new(limit.controller, counter));
        }
        let mut scope = None;
        if !in_v2.is_empty() {
            let placed = v2::confine(hierarchies.v2(), init, &in_v2)?;
            let watch = |limit: &Limit| Watch::new(limit.controller, v2::counter(&placed.group, limit.controller));
            watches.extend(in_v2.iter().map(watch));
            groups.push(placed.group);
            scope = placed.scope;
        }
        Ok(Some(Cgroup { watches, _groups: groups, _scope: scope }))
    }

    /// The limits hit so far, such as "the memory limit". Reclaiming cached files does not count as a hit.
    pub(crate) fn hits(&self) -> Vec<&'static str> {
        self.watches.iter().filter(|watch| watch.poll()).map(|watch| watch.name).collect()
    }
}

impl Watch {
    fn new(controller: Controller, counter: Counter) -> Watch {
        let name = match controller {
            Controller::Memory => "the memory limit",
            Controller::Pids => "the process limit",
            Controller::Cpu => "the processor limit",
        };
        Watch { name, counter, was_hit: AtomicBool::new(false) }
    }

    fn poll(&self) -> bool {
        if !self.was_hit.load(Ordering::Relaxed) && self.counter.is_positive() {
            self.was_hit.store(true, Ordering::Relaxed);
        }
        self.was_hit.load(Ordering::Relaxed)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Controller {
    Memory,
    Pids,
    Cpu,
}

impl Controller {
    const ALL: [Controller; 3] = [Controller::Memory, Controller::Pids, Controller::Cpu];

    fn name(self) -> &'static str {
        match self {
            Controller::Memory => "memory",
            Controller::Pids => "pids",
            Controller::Cpu => "cpu",
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Controller::Memory => "--memory",
            Controller::Pids => "--pids",
            Controller::Cpu => "--cpus",
        }
    }
}

/// One limit of a cgroup.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Limit {
    controller: Controller,
    /// In the unit of [`Limits`], but init counts as a process.
    value: u64,
}

fn to_cgroup_limits(limits: Limits) -> Result<Vec<Limit>, Error> {
    let mut all = Vec::new();
    for controller in Controller::ALL {
        let value = match controller {
            Controller::Memory => limits.memory_bytes,
            Controller::Pids => limits.pids,
            Controller::Cpu => limits.cpu_thousandths,
        };
        let Some(value) = value else { continue };
        if value == 0 {
            return Err(refusal(&[Limit { controller, value }], "no command can run with a limit of 0", "Raise it"));
        }
        let value = match controller {
            Controller::Memory => value,
            Controller::Pids => value.saturating_add(1).min(MAX_PIDS),
            Controller::Cpu => value.min(MAX_CPU_THOUSANDTHS),
        };
        all.push(Limit { controller, value });
    }
    Ok(all)
}

/// A share of the processors, as the scheduler takes it.
struct Bandwidth {
    quota_us: u64,
    period_us: u64,
}

impl Bandwidth {
    fn from_thousandths(thousandths: u64) -> Bandwidth {
        // The smallest quota is 1 ms, so a tiny share needs a longer period than the usual one.
        let period_us = if thousandths < 10 { 1_000_000 } else { 100_000 };
        Bandwidth { quota_us: thousandths.saturating_mul(period_us / 1000), period_us }
    }

    fn thousandths(&self) -> Option<u64> {
        self.quota_us.saturating_mul(1000).checked_div(self.period_us)
    }
}

fn refusal(limits: &[Limit], cause: impl Display, advice: &str) -> Error {
    let flags: Vec<_> = limits.iter().map(|limit| limit.controller.flag()).collect();
    let flags = flags.join(" and ");
    Error::Confine(format!("{flags} cannot be enforced: {cause}. {advice}, or run without {flags}"))
}
