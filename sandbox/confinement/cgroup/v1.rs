//! Sets limits in cgroup v1, below the caller's own cgroups, whose limits therefore still apply.

use std::io;
use std::path::Path;

use nix::unistd::Pid;

use super::group::{Counter, Group, read_number};
use super::hierarchy::Location;
use super::{Bandwidth, Controller, Limit};

/// Puts `init` under one limit, and returns the counter of its hits. Adds the cgroup to `groups`, unless it is there
/// already because controllers share a hierarchy.
pub(super) fn confine(own: &Location, init: Pid, limit: Limit, groups: &mut Vec<Group>) -> io::Result<Counter> {
    if let Some(group) = groups.iter().find(|group| group.dir.parent() == Some(&own.dir)) {
        return set_limit(group, own, limit);
    }
    let group = Group::create(&own.dir, init)?;
    let counter = set_limit(&group, own, limit)?;
    group.set("cgroup.procs", init)?;
    groups.push(group);
    Ok(counter)
}

fn set_limit(group: &Group, own: &Location, limit: Limit) -> io::Result<Counter> {
    match limit.controller {
        Controller::Memory => {
            group.set("memory.limit_in_bytes", limit.value)?;
            if group.has("memory.memsw.limit_in_bytes") {
                group.set("memory.memsw.limit_in_bytes", limit.value)?;
            }
            // Keeps the cgroup out of swap also where Linux does not account for swap.
            group.set("memory.swappiness", 0)?;
            // A cgroup inherits a disabled OOM killer, and its processes would then hang at the limit.
            group.set("memory.oom_control", 0)?;
            Ok(group.counter("memory.oom_control", "oom_kill"))
        }
        Controller::Pids => {
            group.set("pids.max", limit.value)?;
            Ok(group.counter("pids.events", "max"))
        }
        Controller::Cpu => {
            // Linux rejects a larger share than an ancestor has.
            let thousandths = own.ancestors().filter_map(cpu_thousandths).fold(limit.value, u64::min);
            let bandwidth = Bandwidth::from_thousandths(thousandths);
            group.set("cpu.cfs_period_us", bandwidth.period_us)?;
            group.set("cpu.cfs_quota_us", bandwidth.quota_us)?;
            Ok(group.counter("cpu.stat", "nr_throttled"))
        }
    }
}

fn cpu_thousandths(dir: &Path) -> Option<u64> {
    let quota_us = read_number(&dir.join("cpu.cfs_quota_us"))?;
    Bandwidth { quota_us, period_us: read_number(&dir.join("cpu.cfs_period_us"))? }.thousandths()
}
