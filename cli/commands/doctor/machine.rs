//! The checks of what Linux offers to this user.

use std::path::Path;
use std::time::Duration;

use nexus_fuse_transport::Transport;
use nexus_mount::mounting::{self as mount, MountError, MountOptions};
use nexus_run::baseline_sandbox;
use nexus_sandbox::{WITHOUT_LANDLOCK, has_landlock};

use super::apparmor::{self, Profile};
use super::finding::{Finding, Level};
use crate::project_disk::ProjectDisk;

/// Docker's seccomp profile denies user namespaces, its AppArmor profile mounts, and its masked paths a new /proc.
const IN_CONTAINER: &str = "start the container as an ordinary user (--user), with `--device /dev/fuse \
    --security-opt seccomp=unconfined --security-opt apparmor=unconfined --security-opt systempaths=unconfined`";

pub(super) fn check() -> Vec<Finding> {
    // The check of io_uring may start threads.
    let namespaces = namespaces();
    let sandbox = (namespaces.level == Level::Ok).then(sandbox).flatten();
    [fuse(), io_uring(), namespaces, landlock()].into_iter().chain(sandbox).chain(project()).collect()
}

/// Examines the file system of the current directory, unless that is a volume's.
fn project() -> Option<Finding> {
    /// That file system may be the one whose hanging has made the user ask.
    const TIMEOUT: Duration = Duration::from_secs(10);
    let dir = std::env::current_dir().ok()?;
    if ProjectDisk::type_at(&dir)? == mount::FS_TYPE {
        return None;
    }
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(ProjectDisk::examine(&dir))).ok()?;
    let Ok(disk) = receiver.recv_timeout(TIMEOUT) else {
        return Some(Finding::new(Level::Note, "project", "the current directory does not respond", "check its mount"));
    };
    let disk = disk?;
    let message = format!("the current directory is on {}", disk.describe());
    Some(match disk.ignores_case {
        true => Finding::new(Level::Note, "project", message, "for `run --preset`, use a Linux file system"),
        false => Finding::ok("project", message),
    })
}

fn fuse() -> Finding {
    let (problem, fix) = match mount::check_able(&MountOptions::default()) {
        Ok(()) => return Finding::ok("fuse", "this user can open /dev/fuse"),
        Err(MountError::NoDevice) => (
            "/dev/fuse is missing".to_owned(),
            "run `modprobe fuse` as root; start a container with `--device /dev/fuse`",
        ),
        Err(MountError::DeviceRefused(error)) => {
            (format!("cannot open /dev/fuse: {error}"), "run `chmod 666 /dev/fuse` as root")
        }
        Err(MountError::NoFusermount) => ("fusermount3 was not found".to_owned(), "install the package fuse3"),
        Err(error) => (error.to_string(), "mount as root"),
    };
    Finding::new(Level::Error, "fuse", format!("nothing can be mounted: {problem}"), fix)
}

fn io_uring() -> Finding {
    match Transport::Ring.unavailable_reason() {
        None => Finding::ok(
            "io_uring",
            "nothing prevents FUSE over io_uring; `nexus-fuse restart` needs mounts with --transport device",
        ),
        Some(reason) => Finding::new(
            Level::Note,
            "io_uring",
            format!("FUSE over io_uring is not available: {reason}"),
            "none is needed, as mounts use /dev/fuse instead; io_uring needs Linux 6.14, with fuse.enable_uring=1",
        ),
    }
}

fn namespaces() -> Finding {
    let result = nexus_sandbox::check_namespaces();
    if rustix::process::geteuid().is_root() {
        let fix = format!("{IN_CONTAINER}; elsewhere, raise any limit in /proc/sys/user that is zero");
        return sandbox_feature("namespaces", result, "root can create the namespaces of a sandbox", &fix);
    }
    sandbox_feature("namespaces", result, "this user can create user namespaces", &how_to_allow_namespaces())
}

fn how_to_allow_namespaces() -> String {
    let is_in_container = ["/.dockerenv", "/run/.containerenv"].iter().any(|marker| Path::new(marker).exists())
        || ["container", "KUBERNETES_SERVICE_HOST"].iter().any(|name| std::env::var_os(name).is_some());
    let mut lines = Vec::new();
    if is_in_container {
        lines.push(IN_CONTAINER.to_owned());
    }
    if (!is_in_container || apparmor::restricts_namespaces())
        && let Ok(profile) = Profile::of_this_program()
    {
        lines.push("on Ubuntu 24.04 and later, the host needs this AppArmor profile:".to_owned());
        lines.extend(profile.lines().iter().map(|line| format!("    {line}")));
        lines.push(format!("install it with `{}`", profile.install_command()));
    }
    lines.push(
        "the sysctls user.max_user_namespaces and, if it exists, kernel.unprivileged_userns_clone must be above 0"
            .to_owned(),
    );
    lines.join("\n")
}

fn landlock() -> Finding {
    let fix = "boot Linux 5.19 or later with landlock in lsm=, and allow its system calls in a container";
    if !has_landlock() && baseline_sandbox().is_ok_and(|sandbox| sandbox.may_lack_landlock) {
        return Finding::new(
            Level::Note,
            "landlock",
            format!("commands run without Landlock: {WITHOUT_LANDLOCK}"),
            fix,
        );
    }
    sandbox_feature("landlock", nexus_sandbox::check_restrictions(), "Landlock is available", fix)
}

/// Runs a command as `run` would, but without a view. A container may deny any step of that.
fn sandbox() -> Option<Finding> {
    let mut sandbox = baseline_sandbox().ok()?;
    sandbox.command = ["/bin/sh", "-c", ":"].map(Into::into).into();
    if !sandbox.may_lack_landlock && !has_landlock() {
        return None;
    }
    let result = match sandbox.run(|_| Ok(()), &mut |_| (), &mut |_, _| ()) {
        Ok(0) => Ok(()),
        Ok(status) => Err(nexus_sandbox::Error::Confine(format!("a test command exited with {status}"))),
        Err(error) => Err(error),
    };
    Some(sandbox_feature("sandbox", result, "a test command has run in a sandbox", IN_CONTAINER))
}

fn sandbox_feature(check: &'static str, result: Result<(), nexus_sandbox::Error>, passed: &str, fix: &str) -> Finding {
    let cause = match result {
        Ok(()) => return Finding::ok(check, passed),
        Err(nexus_sandbox::Error::Confine(cause)) => cause,
        Err(error) => error.to_string(),
    };
    Finding::new(Level::Warning, check, format!("`run`, hooks and jobs cannot start commands: {cause}"), fix)
}
