//! Restoring a volume from its bucket alone, after its data directory is lost.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a lost volume is restored from its bucket", restored),
        Case::new("a volume that is lost under load restores to a consistent state", lost_under_load).heavy().long(),
        Case::new("synced files survive the loss of the machine", synced).proves(Invariant(2)),
        Case::new("SIGTERM backs up what is still pending", shut_down),
    ]
}

impl RemoteVolume {
    /// Kills the daemon and deletes the data directory.
    pub(super) fn lose(&mut self) -> Check {
        self.mount.kill()?;
        fs::remove_dir_all(self.mount.data()).during("deleting the data directory")
    }

    /// Runs `restore` and returns its output.
    pub(super) fn restore(&self, more: &[&str]) -> Check<String> {
        let tool = self.mount.program().arg("restore").arg(self.server.url("volume")).arg("--data");
        tool.arg(self.mount.data()).args(["--endpoint", &self.server.endpoint()]).args(more).ok()
    }
}

/// A cloud machine is shut down in good order, and its disk is discarded.
fn shut_down(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-backup", "1h"])?;
    let log = far.mount.point().join("log");
    fs::write(&log, "stopping\n")?;
    nexus_harness::mount::signal(far.mount.pid()?, rustix::process::Signal::TERM)?;
    far.mount.ended()?;
    fs::remove_dir_all(far.mount.data())?;
    far.restore(&[])?;
    far.mount.start()?;
    ensure!(fs::read(&log).during("reading the last file")? == b"stopping\n", "its content differs");
    far.mount.stop()
}

fn restored(lab: &Lab) -> Check {
    let keys = Scratch::new(&lab.scratch, "key")?;
    let key = keys.path().join("key");
    fs::write(&key, format!("k:{}\n", "5a".repeat(32)))?;
    let source = format!("file:{}", key.display());
    for (arguments, more) in [
        (vec!["--store-backup", "1h"], vec![]),
        (vec!["--store-backup", "1h", "--store-key", &source], vec!["--store-key", &source]),
    ] {
        let mut far = RemoteVolume::with(lab, "store", &arguments)?;
        let point = far.mount.point().to_owned();
        Tool::shell(
            "mkdir -p a/b; for i in $(seq 300); do head -c $((i * 97)) /dev/zero | tr '\\0' x > a/b/$i; done; \
             ln -s b a/l; ln a/b/7 a/hard; mkfifo a/fifo; truncate -s 5M a/sparse; setfattr -n user.x -v y a/b/1",
        )
        .within(&point)
        .ok()?;
        far.file("large", 40 << 20)?;
        far.flush(lab)?;
        let before = tree::read(&point)?;
        far.file("late", 1000)?;
        far.lose()?;
        let output = far.restore(&more)?;
        ensure!(output.contains("restored 307 files and directories"), "{output}");
        far.mount.fsck()?;
        far.mount.start()?;
        let after = tree::read(&point)?;
        for (name, entry) in &before {
            ensure!(after.get(name) == Some(entry), "{} has changed", String::from_utf8_lossy(name));
        }
        ensure!(after.len() == before.len(), "there are {} names, not {}", after.len(), before.len());
        // The restored volume is fully usable.
        let new = far.file("new", 3 << 20)?;
        far.flush(lab)?;
        far.remount_empty()?;
        far.expect("new", &new)?;
        far.finish()?;
    }
    Ok(())
}

/// A writer atomically creates and deletes files in sequence, while backups run continuously.
fn lost_under_load(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local", "--store-backup", "1s"])?;
    let content = |i: u64| Random::new(i).bytes(10_000 + (i as usize * 7919) % 60_000);
    let mut next = 0;
    for round in 0..4 {
        let stop = AtomicBool::new(false);
        let point = far.mount.point().to_owned();
        let first = next;
        // The backups of the earlier rounds are kept, and have none of this round's files.
        let earlier = far.server.backups("volume")?;
        let (worked, lost) = std::thread::scope(|scope| {
            let worker = scope.spawn(|| {
                let mut i = first;
                while !stop.load(Ordering::Relaxed) && replace(&point, i, &content(i)).is_ok() {
                    i += 1;
                }
                i
            });
            let come = wait_until("some backups are made", TIMEOUT, || {
                let backups = far.server.backups("volume")?;
                Ok(backups.iter().filter(|backup| !earlier.contains(backup)).count() > 2 + round)
            });
            let lost = come.and_then(|()| far.lose());
            stop.store(true, Ordering::Relaxed);
            (worker.join(), lost)
        });
        lost?;
        let Ok(end) = worked else { fail!("the writer panicked") };
        let output = far.restore(&[])?;
        ensure!(!output.contains("is not in the store"), "after loss {round}: {output}");
        far.mount.fsck().during(format!("after loss {round}"))?;
        far.mount.start()?;
        next = sound(&far.mount, content).during(format!("after loss {round}, with {end} files written"))?;
        ensure!(next > first, "nothing of {first}..{end} is back after loss {round}");
    }
    far.finish()
}

/// Several writers sync files and directories, while one never syncs.
fn synced(lab: &Lab) -> Check {
    const WRITERS: u64 = 6;
    let mut far = RemoteVolume::with(lab, "store", &["--store-backup", "fsync"])?;
    let content = |i: u64| Random::new(i).bytes(1000 + (i as usize * 7919) % 90_000);
    for round in 0..2 {
        let point = far.mount.point().to_owned();
        let stop = AtomicBool::new(false);
        let (synced, lost) = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut i = 0u64;
                while !stop.load(Ordering::Relaxed) && fs::write(point.join("never synced"), content(i)).is_ok() {
                    i += 1;
                }
            });
            let write = |writer: u64| {
                let (dir, mut done) = (point.join(format!("{round}.{writer}")), Vec::new());
                let one = |i: u64| -> std::io::Result<()> {
                    let mut file = fs::File::create(dir.join("new"))?;
                    file.write_all(&content(i))?;
                    file.sync_all()?;
                    fs::rename(dir.join("new"), dir.join(i.to_string()))?;
                    fs::File::open(&dir)?.sync_all()
                };
                if fs::create_dir(&dir).is_ok() {
                    done.extend((0..).map(|n| n * WRITERS + writer).take_while(|i| one(*i).is_ok()));
                }
                (dir, done)
            };
            let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
            let made = far.server.backups("volume").map(|backups| backups.len());
            let come = made.and_then(|made| {
                wait_until("some backups are made", TIMEOUT, || Ok(far.server.backups("volume")?.len() > made + 12))
            });
            let lost = come.and_then(|()| far.lose());
            stop.store(true, Ordering::Relaxed);
            (writers.into_iter().map(|writer| writer.join()).collect::<Vec<_>>(), lost)
        });
        lost?;
        far.restore(&[])?;
        far.mount.fsck().during(format!("after loss {round}"))?;
        far.mount.start()?;
        let mut count = 0;
        for writer in synced {
            let Ok((dir, done)) = writer else { fail!("a writer panicked") };
            for i in &done {
                let read = fs::read(dir.join(i.to_string())).during(format!("{i} after loss {round}"))?;
                ensure!(read == content(*i), "{i} has wrong content after loss {round}");
            }
            count += done.len();
        }
        println!("        {count} files were synced before loss {round}");
        ensure!(count > 0, "nothing was synced before loss {round}");
    }
    far.finish()
}

/// The number of files that exist at the same time.
const KEPT: u64 = 40;

fn replace(point: &Path, i: u64, content: &[u8]) -> std::io::Result<()> {
    let new = point.join("new");
    let mut file = fs::File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&new, point.join(i.to_string()))?;
    match i.checked_sub(KEPT) {
        Some(old) => fs::remove_file(point.join(old.to_string())),
        None => Ok(()),
    }
}

/// Verifies that the files form an unbroken sequence with the right content. Returns the next number.
fn sound(mount: &Mount, content: impl Fn(u64) -> Vec<u8>) -> Check<u64> {
    let mut found = Vec::new();
    for entry in fs::read_dir(mount.point())? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Ok(i) = name.parse::<u64>() {
            ensure!(fs::read(mount.point().join(&name)).during(name.clone())? == content(i), "{i} has wrong content");
            found.push(i);
        } else {
            ensure!(name == "new", "unexpected file {name}");
        }
    }
    found.sort_unstable();
    let (first, last) = (found.first().copied().unwrap_or(0), found.last().copied().unwrap_or(0));
    ensure!(found.len() as u64 == last - first + 1 && found.len() as u64 <= KEPT + 1, "there are {found:?}");
    if found.len() as u64 > KEPT {
        // The backup was taken between creating a file and deleting the oldest one, which nothing else will delete now.
        fs::remove_file(mount.point().join(first.to_string()))?;
    }
    Ok(last + 1)
}
