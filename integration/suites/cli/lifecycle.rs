//! The daemon's lifecycle: starting, every way of stopping, and restarting.

use std::fs;
use std::io::Read;

use rustix::process::{Pid, Signal};

use nexus_harness::tool::wait_until;

use super::sandbox::{Ended, Sandbox, TIMEOUT, mounts};

#[test]
#[ignore = "needs root"]
fn a_volume_is_created_used_and_remounted() {
    let sandbox = Sandbox::new();
    let output = sandbox.ok(&["mount", "a/new/m", "--data", "d"]);
    let point = sandbox.at("a/new/m");
    for part in ["mounted at ", "Data: ", "(a new volume)", "nexus-fuse umount "] {
        assert!(output.contains(part), "{output}");
    }
    assert!(
        output.contains(&*point.to_string_lossy()) && output.contains(&*sandbox.at("d").to_string_lossy()),
        "{output}"
    );
    fs::create_dir(point.join("sub")).unwrap();
    fs::write(point.join("sub/file"), "content").unwrap();
    assert!(sandbox.ok(&["umount", "a/new/m"]).is_empty());
    assert!(!sandbox.is_mounted("a/new/m"));
    assert_eq!(sandbox.pid("d"), None, "umount waits for the daemon");
    let output = sandbox.ok(&["mount", "a/new/m", "--data", "d"]);
    assert!(!output.contains("new volume"), "{output}");
    assert_eq!(fs::read_to_string(point.join("sub/file")).unwrap(), "content");
    sandbox.ok(&["umount", "a/new/m"]);
}

#[test]
#[ignore = "needs root"]
fn unmounting_and_mounting_again_works_at_once() {
    let sandbox = Sandbox::new();
    for round in 0..5 {
        sandbox.ok(&["mount", "m", "--data", "d"]);
        assert_eq!(fs::read_dir(sandbox.at("m")).unwrap().count(), round);
        fs::write(sandbox.at("m").join(round.to_string()), "x").unwrap();
        if round % 2 == 0 {
            sandbox.ok(&["umount", "m"]);
        } else {
            // umount(8) does not wait for the daemon, so the next mount has to.
            assert_eq!(sandbox.script("umount \"$BOX/m\"").status, 0);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_foreground_daemon_reports_its_mount_and_exits_on_a_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let sandbox = Sandbox::new();
        let mut child = sandbox.start(&["mount", "-f", "m", "--data", "d"]);
        wait_until("the volume is mounted", TIMEOUT, || Ok(sandbox.is_mounted("m"))).unwrap();
        // The signal handlers are installed before this message is printed.
        let mut output = vec![0; 10];
        child.stdout.as_mut().unwrap().read_exact(&mut output).unwrap();
        assert_eq!(output, b"mounted at");
        fs::write(sandbox.at("m/file"), "x").unwrap();
        rustix::process::kill_process(Pid::from_child(&child), signal).unwrap();
        let ended = Ended::of(child.wait_with_output().unwrap());
        assert_eq!(ended.status, 0, "{ended:?}");
        assert!(!sandbox.is_mounted("m"));
        assert!(ended.err.contains("the daemon is exiting"), "{ended:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_signal_stops_the_daemon_even_while_files_are_open() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let pid = sandbox.pid("d").unwrap();
    fs::write(sandbox.at("m/file"), "kept").unwrap();
    let open = fs::File::open(sandbox.at("m/file")).unwrap();
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    wait_until("the daemon exits", TIMEOUT, || Ok(sandbox.pid("d").is_none())).unwrap();
    assert!(!sandbox.is_mounted("m"));
    drop(open);
    sandbox.ok(&["mount", "m", "--data", "d"]);
    assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "kept");
}

#[test]
#[ignore = "needs root"]
fn acknowledged_writes_survive_a_crash_and_the_dead_mount_is_cleared() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    for number in 0..200 {
        fs::write(sandbox.at("m").join(format!("file {number}")), format!("content {number}")).unwrap();
    }
    sandbox.crash("d");
    let status = sandbox.run(&["status", "m"]);
    assert_eq!(status.status, 1, "{status:?}");
    assert!(status.out.contains("UNHEALTHY"), "{status:?}");
    sandbox.ok(&["umount", "m"]);
    assert!(!sandbox.is_mounted("m"), "a dead mount can be unmounted");
    sandbox.ok(&["mount", "m", "--data", "d"]);
    sandbox.crash("d");
    let output = sandbox.ok(&["mount", "m", "--data", "d"]);
    assert!(output.contains("detached the mount that a dead daemon left behind"), "{output}");
    let here = mounts().into_iter().filter(|(target, _, _)| *target == sandbox.at("m")).count();
    assert_eq!(here, 1);
    for number in 0..200 {
        let text = fs::read_to_string(sandbox.at("m").join(format!("file {number}"))).unwrap();
        assert_eq!(text, format!("content {number}"));
    }
    sandbox.ok(&["umount", "m"]);
    sandbox.ok(&["fsck", "--deep", "./d"]);
}

#[test]
#[ignore = "needs root"]
fn a_busy_mount_stays_unless_it_is_detached() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    fs::write(sandbox.at("m/file"), "x").unwrap();
    let open = fs::File::open(sandbox.at("m/file")).unwrap();
    sandbox.run(&["umount", "m"]).failed(1, &["in use", "--lazy"]);
    assert!(sandbox.is_mounted("m"));
    sandbox.ok(&["umount", "--lazy", "m"]);
    assert!(!sandbox.is_mounted("m"));
    assert_eq!(std::io::read_to_string(&open).unwrap(), "x", "an open file stays readable");
    drop(open);
    wait_until("the daemon exits", TIMEOUT, || Ok(sandbox.pid("d").is_none())).unwrap();
}

#[test]
#[ignore = "needs root"]
fn several_volumes_are_mounted_at_once() {
    let sandbox = Sandbox::new();
    for name in ["1", "2", "3"] {
        sandbox.ok(&["mount", &format!("m{name}"), "--data", &format!("d{name}")]);
        fs::write(sandbox.at(&format!("m{name}/own")), name).unwrap();
    }
    let status = sandbox.run(&["status"]).out;
    for name in ["1", "2", "3"] {
        assert!(status.contains(&format!("{}: healthy", sandbox.at(&format!("m{name}")).display())), "{status}");
        assert_eq!(fs::read_to_string(sandbox.at(&format!("m{name}/own"))).unwrap(), name);
    }
}

#[test]
#[ignore = "needs root"]
fn a_volatile_volume_starts_empty_each_time() {
    for (variable, value) in [("NEXUS_METASTORE", "memory"), ("NEXUS_OBJECT_STORE", "memory")] {
        let sandbox = Sandbox::new();
        for _ in 0..2 {
            let mut command = sandbox.command(super::sandbox::PROGRAM);
            command.args(["mount", "m", "--data", "d"]).env(variable, value);
            let ended = Ended::of(command.output().unwrap());
            assert_eq!(ended.status, 0, "{ended:?}");
            assert!(ended.out.contains("lost when it is unmounted"), "{ended:?}");
            assert_eq!(fs::read_dir(sandbox.at("m")).unwrap().count(), 0, "{variable}");
            fs::write(sandbox.at("m/file"), "x").unwrap();
            assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "x");
            sandbox.ok(&["umount", "m"]);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_log_is_reopened_on_request() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let log = sandbox.at("d/daemon.log");
    assert!(fs::read_to_string(&log).unwrap().contains("is mounted at"));
    fs::rename(&log, sandbox.at("old.log")).unwrap();
    rustix::process::kill_process(sandbox.pid("d").unwrap(), Signal::HUP).unwrap();
    wait_until("there is a new log", TIMEOUT, || Ok(log.exists())).unwrap();
    sandbox.ok(&["umount", "m"]);
    assert!(fs::read_to_string(&log).unwrap().contains("the daemon is exiting"));
}

#[test]
#[ignore = "needs root"]
fn a_data_directory_may_have_a_very_long_path() {
    let sandbox = Sandbox::new();
    let data = format!("{}/{}/d", "x".repeat(200), "y".repeat(200));
    sandbox.ok(&["mount", "m", "--data", &data]);
    let status = sandbox.ok(&["status", "m"]);
    assert!(status.contains("healthy"), "{status}");
    sandbox.ok(&["umount", "m"]);
}

#[test]
#[ignore = "needs root"]
fn the_daemon_detaches_from_the_terminal_and_the_working_directory() {
    let sandbox = Sandbox::new();
    // If the daemon kept the pipe open, `cat` would never exit.
    let ended = sandbox.script("\"$PROGRAM\" mount m --data d 2>&1 | cat");
    assert_eq!(ended.status, 0, "{ended:?}");
    let pid = sandbox.pid("d").unwrap().as_raw_nonzero();
    assert_eq!(fs::read_link(format!("/proc/{pid}/cwd")).unwrap(), std::path::Path::new("/"));
    for fd in 0..3 {
        let leads_nowhere =
            || fs::read_link(format!("/proc/{pid}/fd/{fd}")).unwrap() == std::path::Path::new("/dev/null");
        wait_until(&format!("descriptor {fd} is closed"), TIMEOUT, || Ok(leads_nowhere())).unwrap();
    }
    let locked = sandbox.script("exec 9>lock; flock 9; \"$PROGRAM\" mount m2 --data d2; exec 9>&-; flock -n lock true");
    assert_eq!(locked.status, 0, "the daemon must not inherit the caller's lock: {locked:?}");
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let session = stat.rsplit(") ").next().unwrap().split(' ').nth(3).unwrap().to_owned();
    assert_eq!(session, pid.to_string(), "the daemon leads its own session");
    assert!(stat.contains("(nexus-fuse)"), "{stat}");
}
