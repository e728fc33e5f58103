//! The checks of what Linux offers to this user.

use nexus_fuse_transport::Transport;
use nexus_mount::mounting::{self as mount, MountError, MountOptions};
use nexus_run::baseline_sandbox;
use nexus_sandbox::{WITHOUT_LANDLOCK, has_landlock};

use super::finding::{Finding, Level};

pub fn check() -> Vec<Finding> {
    // The check of io_uring may start threads.
    let namespaces = namespaces();
    let sandbox = (namespaces.level == Level::Ok).then(sandbox).flatten();
    [fuse(), io_uring(), namespaces, landlock()].into_iter().chain(sandbox).collect()
}

fn fuse() -> Finding {
    let (problem, fix) = match mount::check_able(&MountOptions::default()) {
        Ok(()) => return Finding::ok("fuse", "this user can open /dev/fuse"),
        Err(MountError::NoDevice) => (
            "/dev/fuse is missing".to_owned(),
            "run `modprobe fuse` as root; start a container with `--device /dev/fuse --cap-add SYS_ADMIN`",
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
    let (passed, fix) = match rustix::process::geteuid().is_root() {
        true => (
            "root can create the namespaces of a sandbox",
            "give the container CAP_SYS_ADMIN, and raise any limit in /proc/sys/user that is zero",
        ),
        false => (
            "this user can create user namespaces",
            "on Ubuntu 24.04 and later, copy share/nexus-fuse/apparmor/nexus-fuse of the installation to /etc/apparmor.d, \
             and load it with `apparmor_parser -r`; elsewhere, raise the sysctl user.max_user_namespaces above 0, and set \
             kernel.unprivileged_userns_clone=1 if it exists",
        ),
    };
    sandbox_feature("namespaces", nexus_sandbox::check_namespaces(), passed, fix)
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
    let result = match (sandbox.may_lack_landlock || has_landlock()).then(|| sandbox.run(|_| Ok(())))? {
        Ok(0) => Ok(()),
        Ok(status) => Err(nexus_sandbox::Error::Confine(format!("a test command exited with {status}"))),
        Err(error) => Err(error),
    };
    let fix = "in a container, allow mount and pivot_root in its seccomp and AppArmor profiles";
    Some(sandbox_feature("sandbox", result, "a test command has run in a sandbox", fix))
}

fn sandbox_feature(check: &'static str, result: Result<(), nexus_sandbox::Error>, passed: &str, fix: &str) -> Finding {
    let cause = match result {
        Ok(()) => return Finding::ok(check, passed),
        Err(nexus_sandbox::Error::Confine(cause)) => cause,
        Err(error) => error.to_string(),
    };
    Finding::new(Level::Warning, check, format!("`run`, hooks and jobs cannot start commands: {cause}"), fix)
}
