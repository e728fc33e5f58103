//! Sets limits in cgroup v2: in a subtree that the caller may manage, or else in a new systemd scope.

use std::io;
use std::path::Path;

use nix::unistd::{AccessFlags, Pid, access};

use super::group::{Counter, Group, read, read_number, write};
use super::hierarchy::Location;
use super::scope::{self, Scope};
use super::{Bandwidth, Controller, Limit, refusal};
use crate::Error;

const DELEGATE: &str = "Start from a cgroup whose parent you may write to and has no processes of its own (in a \
    container, make /sys/fs/cgroup writable and move all processes to a child cgroup)";

/// Where init was put.
pub(super) struct Placement {
    pub group: Group,
    pub scope: Option<Scope>,
}

pub(super) fn confine(own: Option<Location>, init: Pid, limits: &[Limit]) -> Result<Placement, Error> {
    let own = own.ok_or_else(|| refusal(limits, "no cgroup file system shows this process", "Mount /sys/fs/cgroup"))?;
    require_controllers(&own.mount, limits, "Enable it in the kernel or for this container")?;
    let has_systemd = scope::has_systemd();
    let mut cause = io::Error::other("this user may not create a cgroup with controllers, and systemd is not running");
    for parent in parents(&own, has_systemd).filter(|parent| missing(parent, limits).is_empty()) {
        let placed = Group::create(parent, init).and_then(|group| enter(group, parent, &own, init, limits));
        match placed {
            Ok(group) => return Ok(Placement { group, scope: None }),
            Err(error) => cause = error,
        }
    }
    if !has_systemd {
        return Err(refusal(limits, cause, DELEGATE));
    }
    let scope = Scope::start(&own, init).map_err(|cause| refusal(limits, cause, scope::advice()))?;
    let advice = "Have root run `systemctl edit user@.service`, set Delegate=cpu memory pids under [Service], and \
        restart your user manager";
    require_controllers(&scope.dir, limits, advice)?;
    let placed = Group::create(&scope.dir, init).and_then(|group| {
        // The scope must have no process of its own before it can pass controllers on.
        group.set("cgroup.procs", init)?;
        enter(group, &scope.dir, &own, init, limits)
    });
    let group = placed.map_err(|cause| refusal(limits, cause, "Correct that"))?;
    Ok(Placement { group, scope: Some(scope) })
}

pub(super) fn counter(group: &Group, controller: Controller) -> Counter {
    match controller {
        // `max` also counts harmless reclaim, and `oom_kill` also counts kills for the whole machine's lack of memory.
        Controller::Memory => group.counter("memory.events", "oom"),
        Controller::Pids => group.counter("pids.events", "max"),
        Controller::Cpu => group.counter("cpu.stat", "nr_throttled"),
    }
}

/// The cgroups below which the sandbox's may be created, nearest first.
pub(super) fn parents(own: &Location, has_systemd: bool) -> impl Iterator<Item = &Path> {
    // systemd disables the controllers that it does not need in its own cgroups, which would silently lift a limit.
    let is_ours = move |dir: &&Path| !has_systemd || (*dir != own.mount && !scope::is_managed(dir));
    own.ancestors().take_while(is_ours).filter(|dir| {
        let procs = dir.join("cgroup.procs");
        // Only the machine's root cgroup has no type, and only it may have both processes and controlled children.
        let is_root = !dir.join("cgroup.type").exists();
        access(&procs, AccessFlags::W_OK).is_ok() && (is_root || read(&procs).is_ok_and(|pids| pids.is_empty()))
    })
}

/// Sets the limits of `group`, and moves init into it from `own`.
pub(super) fn enter(group: Group, parent: &Path, own: &Location, init: Pid, limits: &[Limit]) -> io::Result<Group> {
    for controller in Controller::ALL {
        let requested = limits.iter().find(|limit| limit.controller == controller).map(|limit| limit.value);
        if requested.is_none() && !lists(parent, "cgroup.controllers", controller) {
            continue;
        }
        let left = own.ancestors().take_while(|dir| !parent.starts_with(dir));
        let Some(value) = left.filter_map(|dir| read_limit(dir, controller)).chain(requested).min() else { continue };
        if !lists(parent, "cgroup.subtree_control", controller) {
            write(&parent.join("cgroup.subtree_control"), format!("+{}", controller.name()))?;
        }
        match controller {
            Controller::Memory => {
                group.set("memory.max", value)?;
                if group.has("memory.swap.max") {
                    group.set("memory.swap.max", 0)?;
                } else if requested.is_some() && has_swap() {
                    return Err(io::Error::other("swap is on, but not accounted for (boot with swapaccount=1)"));
                }
            }
            Controller::Pids => group.set("pids.max", value)?,
            Controller::Cpu => {
                let Bandwidth { quota_us, period_us } = Bandwidth::from_thousandths(value);
                group.set("cpu.max", format!("{quota_us} {period_us}"))?;
            }
        }
    }
    group.set("cgroup.procs", init)?;
    Ok(group)
}

fn read_limit(dir: &Path, controller: Controller) -> Option<u64> {
    match controller {
        Controller::Memory => read_number(&dir.join("memory.max")),
        Controller::Pids => read_number(&dir.join("pids.max")),
        Controller::Cpu => {
            let text = read(&dir.join("cpu.max")).ok()?;
            let (quota, period) = text.trim().split_once(' ')?;
            Bandwidth { quota_us: quota.parse().ok()?, period_us: period.parse().ok()? }.thousandths()
        }
    }
}

pub(super) fn require_controllers(dir: &Path, limits: &[Limit], advice: &str) -> Result<(), Error> {
    let missing = missing(dir, limits);
    if missing.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = missing.iter().map(|limit| limit.controller.name()).collect();
    Err(refusal(&missing, format!("the cgroup {} has no {} controller", dir.display(), names.join(" or ")), advice))
}

/// The limits whose controllers `dir` cannot give to its children.
fn missing(dir: &Path, limits: &[Limit]) -> Vec<Limit> {
    limits.iter().copied().filter(|limit| !lists(dir, "cgroup.controllers", limit.controller)).collect()
}

fn lists(dir: &Path, file: &str, controller: Controller) -> bool {
    read(&dir.join(file)).is_ok_and(|names| names.split_whitespace().any(|name| name == controller.name()))
}

fn has_swap() -> bool {
    // The first line is a heading.
    read(Path::new("/proc/swaps")).is_ok_and(|table| table.lines().count() > 1)
}
