//! How the mounts of one volume come and go, and what happens to its zones, buckets and processes meanwhile.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_all, is_mount_point, signal};
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::Signal;

use super::{COHERENCE, Fixture, LOCAL_LOCKS, TIMEOUT, fails_with, has_content, run_pair, shows_nested};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("status lists every mount", listed),
        Case::new("the first mount outlives a further one", |lab| survivor(lab, true)),
        Case::new("a further mount outlives the first one", |lab| survivor(lab, false)),
        Case::new("a directory above a nested mount cannot be renamed elsewhere", pinned),
        Case::new("SIGTERM unmounts every mount", terminated),
        Case::new("SIGKILL under load leaves no process behind", killed).heavy(),
    ]
}

fn listed(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let points = [fixture.first.clone(), fixture.add("b", "")?, fixture.add("c", "ro")?];
    let status = status::volume(&fixture.mount)?;
    for (index, point) in points.iter().enumerate() {
        let target = status.pointer(&format!("/mounts/{index}/target")).and_then(|target| target.as_str());
        ensure!(target == point.to_str(), "mount {index} is not {}: {status}", point.display());
        let text = fixture.command(&["status"], point).ok()?;
        ensure!(points.iter().all(|point| text.contains(&*point.to_string_lossy())), "a mount is missing: {text}");
    }
    let [_, second, _] = &points;
    fixture.command(&["umount"], second).ok()?;
    let status = status::volume(&fixture.mount)?;
    ensure!(status.pointer("/mounts/1").is_some() && status.pointer("/mounts/2").is_none(), "not two mounts: {status}");
    fixture.finish()
}

/// A zone and a bucket are set up through the mount that goes, and keep working in the one that stays.
fn survivor(lab: &Lab, keeps_first: bool) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (first, further) = (fixture.first.clone(), fixture.add("b", "")?);
    let (stays, goes) = if keeps_first { (first, further) } else { (further, first) };
    fixture.nest(&goes)?;
    shows_nested(&goes)?;
    shows_nested(&stays)?;
    let helpers = children(fixture.mount.pid()?)?;

    fixture.command(&["umount"], &goes).ok()?;
    ensure!(!is_mount_point(&goes)? && fixture.mount.is_running()?, "not exactly one mount has ended");
    await_exit(&helpers)?;
    shows_nested(&stays)?;
    for name in ["file", "above/zone/file", "over/bucket/file"] {
        fs::write(stays.join(name), name).during(name)?;
        File::open(stays.join(name))?.sync_all()?;
    }
    has_content(&fixture.objects().join("file"), "over/bucket/file")?;
    Tool::python(LOCAL_LOCKS).arg(&stays).ok()?;

    // The mount point can be used again.
    fixture.mount.add(&goes, "")?;
    shows_nested(&goes)?;
    has_content(&goes.join("above/zone/file"), "above/zone/file")?;
    run_pair(COHERENCE, "changes", (&goes, &stays))?;
    fixture.command(&["umount"], &goes).ok()?;
    fixture.finish_with(&stays)
}

fn pinned(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (first, further) = (fixture.first.clone(), fixture.add("b", "")?);
    fixture.nest(&first)?;
    for name in ["above", "over", "above/zone", "over/bucket"] {
        fails_with(Errno::BUSY, fs::rename(further.join(name), further.join("moved"))).during(name)?;
    }
    shows_nested(&first)?;
    // In the first mount, Linux moves the nested mounts along.
    fs::rename(first.join("above"), first.join("moved"))?;
    has_content(&further.join("moved/zone/marker"), "zone")?;
    fixture.command(&["umount"], &first).ok()?;
    wait_until("the directory can be renamed", TIMEOUT, || {
        Ok(fs::rename(further.join("moved"), further.join("above")).is_ok())
    })?;
    shows_nested(&further)?;
    fixture.finish_with(&further)
}

fn terminated(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let points = [fixture.first.clone(), fixture.add("b", "")?, fixture.add("c", "ro")?];
    fixture.nest(&fixture.first)?;
    points.iter().try_for_each(|point| shows_nested(point))?;
    let helpers = children(fixture.mount.pid()?)?;
    signal(fixture.mount.pid()?, Signal::TERM)?;
    fixture.mount.ended()?;
    await_exit(&helpers)?;
    let table = fs::read_to_string("/proc/self/mounts")?;
    ensure!(!table.contains(&*fixture.scratch.path().to_string_lossy()), "a mount remains: {table}");
    fixture.mount.check_log()?;
    fixture.mount.fsck()
}

fn killed(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    for round in 0..lab.scale(3, 100) {
        let points = [fixture.first.clone(), fixture.add("b", "")?];
        let kept = format!("kept{round}");
        points.iter().try_for_each(|point| fs::write(point.join(&kept), &kept))?;
        let (daemon, helpers) = (fixture.mount.pid()?, children(fixture.mount.pid()?)?);
        ensure!(helpers.len() == 1, "expected one helper process, found {helpers:?}");

        let (rounds, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            for point in points.iter().cycle().take(6) {
                scope.spawn(|| {
                    while !stop.load(Ordering::Relaxed) {
                        rounds.fetch_add(usize::from(churn(point).is_ok()), Ordering::Relaxed);
                    }
                });
            }
            let busy = wait_until("the mounts are busy", TIMEOUT, || Ok(rounds.load(Ordering::Relaxed) >= 20));
            let killed = signal(daemon, Signal::KILL);
            stop.store(true, Ordering::Relaxed);
            busy.and(killed).and_then(|()| await_exit(&[daemon])).and_then(|()| await_exit(&helpers))
        })?;
        fixture.mount.kill()?;
        fixture.mount.fsck()?;
        fixture.mount.start()?;
        has_content(&fixture.first.join(&kept), &kept)?;
    }
    let further = fixture.add("b", "")?;
    run_pair(COHERENCE, "changes", (&further, &fixture.first))?;
    fixture.finish()
}

/// Changes names, pages and locks that all callers share, so that the helper process always has work.
fn churn(point: &Path) -> io::Result<()> {
    let (file, moved) = (point.join("busy"), point.join("moved"));
    fs::write(&file, [7; 20_000])?;
    let _ = flock(File::open(&file)?, FlockOperation::NonBlockingLockExclusive);
    fs::rename(&file, &moved)?;
    fs::read(&moved).map(drop)
}

/// The child processes of `pid`.
fn children(pid: u32) -> Check<Vec<u32>> {
    let parent = format!("\nPPid:\t{pid}\n");
    let is_child = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|s| s.contains(&parent));
    let processes = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(processes.filter(is_child).collect())
}

/// Waits until every thread of these processes has exited.
fn await_exit(pids: &[u32]) -> Check {
    let has_exited = |pid: &u32| is_all(*pid, &['Z', 'X']).unwrap_or(true);
    wait_until(&format!("processes {pids:?} have exited"), TIMEOUT, || Ok(pids.iter().all(has_exited)))
}
