//! Keeps a daemon out of the systemd unit that has started it. Stopping a unit kills all its processes.

use std::io;
use std::path::Path;

use nix::unistd::{Pid, Uid, User};

use super::scope;

const PREFIX: &str = "nexus-daemon-";

/// Moves a process to a scope of its own, if systemd manages this machine.
pub fn move_to_own_unit(process: u32) -> io::Result<()> {
    if !is_under_systemd() {
        return Ok(());
    }
    if !has_lasting_manager() {
        return Err(io::Error::other("the user's systemd may end before this service does"));
    }
    let unit = format!("{PREFIX}{process}.scope");
    let process = Pid::from_raw(process.cast_signed());
    scope::request(&unit, &[process], &[["Description", "s", "Nexus daemon"]])?;
    scope::wait_until_in(&unit, process).map(drop)
}

/// A warning if stopping another unit than the caller's would end a daemon.
pub fn warning_about_unit(daemon: u32) -> Option<String> {
    if !is_under_systemd() {
        return None;
    }
    let unit = other_unit(&cgroup_of(daemon)?, &cgroup_of(std::process::id())?)?;
    Some(format!(
        "this run loses its files if {unit} stops, because their daemon could not leave that unit. {}",
        scope::advice()
    ))
}

fn is_under_systemd() -> bool {
    // systemd would misread the process ids of another PID namespace. Only cgroup v2 shows when a process has moved.
    scope::has_systemd()
        && cgroup_of(std::process::id()).is_some()
        && !std::fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() != "systemd")
}

/// A user's manager ends with their last session unless it lingers, and a system service is no session.
fn has_lasting_manager() -> bool {
    let uid = Uid::effective();
    let lingers = |user: User| Path::new("/var/lib/systemd/linger").join(user.name).exists();
    uid.is_root()
        || cgroup_of(std::process::id()).is_some_and(|cgroup| cgroup.contains(&format!("/user-{uid}.slice/")))
        || User::from_uid(uid).ok().flatten().is_some_and(lingers)
}

fn cgroup_of(process: u32) -> Option<String> {
    let table = std::fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    table.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
}

fn other_unit(daemon_cgroup: &str, own_cgroup: &str) -> Option<String> {
    let unit = daemon_cgroup.rsplit('/').find(|name| name.ends_with(".scope") || name.ends_with(".service"))?;
    if unit.starts_with(PREFIX) || own_cgroup.split('/').any(|name| name == unit) {
        return None;
    }
    Some(unit.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_daemon_in_the_unit_of_another_program_is_warned_of() {
        let own = "/user.slice/user@7.service/terminal.scope";
        assert_eq!(other_unit("/user.slice/user@7.service/editor.scope/main", own).as_deref(), Some("editor.scope"));
        for cgroup in [own, "/", "/user.slice/user@7.service/nexus-daemon-12.scope"] {
            assert_eq!(other_unit(cgroup, own), None);
        }
    }
}
