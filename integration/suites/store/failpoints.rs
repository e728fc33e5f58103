//! Crashes at each failpoint of uploading, compacting and deleting content.

use std::fs;
use std::io::Write;

use super::{TIMEOUT, drop_pages};
use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the daemon crashes at every content failpoint", every_step).proves(Invariant(5)),
        Case::new("uploaded content stays in the bucket across a crash during compaction", stays_uploaded).long(),
    ]
}

/// The content store's failpoints.
const STEPS: [&str; 11] = [
    "seal.summed",
    "seal.stored",
    "seal.moved",
    "seal.told",
    "relocate.loaded",
    "relocate.copied",
    "relocate.told",
    "drop.told",
    "delete.began",
    "delete.stored",
    "cache.evicted",
];

/// The content of file `i`. The files are small enough to share one blob.
fn content(seed: u64, i: u64) -> Vec<u8> {
    Random::new(seed ^ (i + 1)).bytes((300 << 10) + i as usize * 1000)
}

const FILES: u64 = 12;
/// The files that are deleted again, which leaves their shared blob mostly dead.
const GONE: std::ops::Range<u64> = 3..FILES;

fn every_step(lab: &Lab) -> Check {
    for (number, step) in STEPS.iter().enumerate() {
        // Crash at the first or second hit, for failpoints that one run reaches twice.
        let times = if step.starts_with("relocate") { 1 } else { 1 + (lab.seed + number as u64) % 2 };
        one_step(lab, step, times).during(format!("at {step}:{times}"))?;
    }
    Ok(())
}

fn one_step(lab: &Lab, step: &str, times: u64) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let mut doomed = server.mount(lab, &scratch, "volume")?.with_arguments(&["--store-cache", "2M"]);
    doomed = doomed.with_variable("NEXUS_FAILPOINT", &format!("{step}:{times}"));
    doomed.start()?;
    // Calls may fail once the daemon has crashed.
    let written = |i: &u64| fs::write(doomed.point().join(i.to_string()), content(lab.seed, *i)).is_ok();
    let kept: Vec<u64> = (0..FILES).filter(written).filter(|i| !GONE.contains(i)).collect();
    let command = |name: &str| Tool::new(&lab.binary).arg(name).arg(doomed.point()).run().map(drop);
    for round in 0..6 {
        command("flush")?;
        if round == 0 {
            for i in GONE {
                let _ = fs::remove_file(doomed.point().join(i.to_string()));
            }
        } else {
            let _ = fs::write(doomed.point().join(format!("round{round}")), vec![round; 3 << 20]);
            let _ = fs::remove_file(doomed.point().join(format!("round{}", round - 1)));
        }
        command("gc")?;
    }
    wait_until("the daemon has died", TIMEOUT, || Ok(!doomed.is_running()?))?;
    doomed.kill()?;
    doomed.fsck()?;
    let mut mount = doomed.without_variable("NEXUS_FAILPOINT");
    mount.start()?;
    let check = |mount: &Mount| -> Check {
        for i in 0..FILES {
            match fs::read(mount.point().join(i.to_string())) {
                Ok(bytes) if kept.contains(&i) => {
                    ensure!(bytes == content(lab.seed, i), "file {i} has wrong content");
                }
                // A file that was being written at the crash may hold any prefix of its content.
                Ok(bytes) => ensure!(content(lab.seed, i).starts_with(&bytes), "file {i} has wrong content"),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound && !kept.contains(&i) => {}
                Err(error) => fail!("file {i}: {error}"),
            }
        }
        Ok(())
    };
    check(&mount)?;
    Tool::new(&lab.binary).arg("gc").arg(mount.point()).ok()?;
    Tool::new(&lab.binary).arg("flush").arg(mount.point()).ok()?;
    drop_pages(mount.point())?;
    check(&mount)?;
    // Nothing leaks: once all files are deleted, the bucket is empty.
    for entry in fs::read_dir(mount.point())? {
        fs::remove_file(entry?.path())?;
    }
    wait_until("the bucket is empty", TIMEOUT, || {
        Tool::new(&lab.binary).arg("gc").arg(mount.point()).ok()?;
        Ok(server.blobs("volume")?.is_empty())
    })?;
    mount.stop()?;
    mount.fsck()
}

/// The number of files that are synced one by one. Each becomes an object, and this many trigger a merge.
const SYNCED: u64 = 16;

/// fsync guarantees that content is in the bucket. It must stay there through a crash at any step of a merge, even if
/// the local segments are lost too.
fn stays_uploaded(lab: &Lab) -> Check {
    for step in ["relocate.loaded", "seal.stored", "seal.moved", "relocate.copied", "relocate.told", "delete.stored"] {
        // Each file's own object is sealed first.
        let times = if step.starts_with("seal") { SYNCED + 1 } else { 1 };
        crash_after_fsync(lab, &format!("{step}:{times}")).during(format!("at {step}"))?;
    }
    Ok(())
}

fn crash_after_fsync(lab: &Lab, failpoint: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let mut doomed = server.mount(lab, &scratch, "volume")?.with_variable("NEXUS_FAILPOINT", failpoint);
    doomed.start()?;
    let sync = |i: &u64| -> std::io::Result<()> {
        let mut file = fs::File::create(doomed.point().join(i.to_string()))?;
        file.write_all(&content(lab.seed, *i))?;
        file.sync_all()
    };
    // The merge starts as soon as the last object exists, so the last fsync may not return.
    let promised: Vec<u64> = (0..SYNCED).filter(|i| sync(i).is_ok()).collect();
    ensure!(promised.len() as u64 + 1 >= SYNCED, "only {promised:?} could be synced");
    wait_until("the daemon has died", TIMEOUT, || {
        Tool::new(&lab.binary).arg("gc").arg(doomed.point()).run()?;
        Ok(!doomed.is_running()?)
    })?;
    doomed.kill()?;
    for entry in fs::read_dir(doomed.data().join("segments"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "seg") {
            fs::remove_file(path)?;
        }
    }
    fs::remove_dir_all(doomed.data().join("cache"))?;
    let mut mount = doomed.without_variable("NEXUS_FAILPOINT");
    mount.start()?;
    for i in &promised {
        let read = fs::read(mount.point().join(i.to_string())).during(format!("reading file {i}"))?;
        ensure!(read == content(lab.seed, *i), "file {i} has wrong content");
    }
    wait_until("the objects are merged, and nothing else is left", TIMEOUT, || {
        Tool::new(&lab.binary).arg("gc").arg(mount.point()).ok()?;
        Ok(server.blobs("volume")?.len() == 1 || (promised.len() as u64) < SYNCED)
    })?;
    mount.stop()?;
    mount.fsck()
}
