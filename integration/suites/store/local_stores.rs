//! Stores that are not buckets: a local directory (`file://`) and memory (`memory://`).

use std::fs;
use std::path::{Path, PathBuf};

use super::TIMEOUT;
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Ended, Tool, wait_until};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a directory store is added, goes missing, returns and is removed", added),
        Case::new("a directory store is compressed and encrypted", first),
        Case::new("unsuitable directories are rejected as stores", refusals),
        Case::new("a memory store needs --volatile, and its loss is reported", memory),
    ]
}

/// A volume, and a directory that stands in for a second disk.
struct LocalVolume {
    // Fields are dropped in this order.
    mount: Mount,
    scratch: Scratch,
    seed: u64,
}

impl LocalVolume {
    fn new(lab: &Lab, arguments: &[&str]) -> Check<LocalVolume> {
        let scratch = Scratch::new(&lab.scratch, "folders")?;
        scratch.subdir("disk")?;
        let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(arguments);
        let mut beside = LocalVolume { mount, scratch, seed: lab.seed };
        beside.mount.start()?;
        Ok(beside)
    }

    fn disk(&self) -> PathBuf {
        self.scratch.path().join("disk")
    }

    fn add(&self, lab: &Lab, name: &str, url: &str) -> Check<Ended> {
        Tool::new(&lab.binary).args(["store", "add", name, url, "--mount"]).arg(self.mount.point()).run()
    }

    fn ask(&self, lab: &Lab, arguments: &[&str]) -> Check<String> {
        Tool::new(&lab.binary).args(arguments).arg(self.mount.point()).ok()
    }

    fn file(&self, name: &str, bytes: usize) -> Check<Vec<u8>> {
        let content = Random::new(self.seed ^ bytes as u64).bytes(bytes);
        fs::write(self.mount.point().join(name), &content)?;
        Ok(content)
    }

    fn expect(&self, name: &str, content: &[u8]) -> Check {
        let read = fs::read(self.mount.point().join(name)).during(format!("reading {name}"))?;
        ensure!(read == content, "{name} has wrong content, with seed {}", self.seed);
        Ok(())
    }

    /// Remounts with an empty cache for the store whose cache directory has the suffix `number`.
    fn remount_empty(&mut self, number: &str) -> Check {
        self.mount.stop()?;
        self.mount.fsck()?;
        let cache = self.mount.data().join(format!("cache{number}"));
        fs::remove_dir_all(&cache).during("deleting the cache")?;
        self.mount.start()
    }

    fn finish(mut self) -> Check {
        self.mount.stop()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

/// The total size of the blobs in a directory store.
fn stored(dir: &Path) -> Check<u64> {
    let blobs = dir.join("blobs");
    if !blobs.exists() {
        return Ok(0);
    }
    // A blob may be deleted meanwhile.
    Ok(fs::read_dir(blobs)?.flatten().filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum())
}

fn added(lab: &Lab) -> Check {
    let mut beside = LocalVolume::new(lab, &[])?;
    let store = beside.disk().join("store");
    let url = format!("file://{}", store.display());
    let output = beside.add(lab, "disk", &url)?;
    ensure!(output.code == 0 && !output.out.contains("credentials"), "{output:?}");
    fs::create_dir(beside.mount.point().join("dir"))?;
    Tool::new(&lab.binary).arg("place").arg(beside.mount.point().join("dir")).arg("disk").ok()?;
    // One file is uploaded whole, and one in parts.
    let small = beside.file("dir/small", 100_000)?;
    let large = beside.file("dir/large", 40 << 20)?;
    let here = beside.file("here", 1 << 20)?;
    beside.ask(lab, &["flush"])?;
    let bytes = stored(&store)?;
    ensure!((40 << 20..42 << 20).contains(&bytes), "{bytes} bytes are in the store");
    beside.remount_empty(".1")?;
    for (name, content) in [("dir/small", &small), ("dir/large", &large), ("here", &here)] {
        beside.expect(name, content)?;
    }
    // While the disk is missing, cached content is readable, `mount` warns, and nothing counts as deleted.
    let elsewhere = beside.disk().join("elsewhere");
    fs::rename(&store, &elsewhere)?;
    beside.file("dir/late", 300_000)?;
    let refused = Tool::new(&lab.binary).arg("flush").arg(beside.mount.point()).run()?;
    ensure!(refused.code != 0 && refused.err.contains("no such directory"), "{refused:?}");
    beside.mount.stop()?;
    beside.mount.start()?;
    let words = beside.mount.log_tail();
    ensure!(
        words.contains("Note:") && words.contains("continuing with the local content"),
        "the mount printed {words}"
    );
    beside.expect("dir/small", &small)?;
    ensure!(!store.exists(), "the missing directory was recreated");
    fs::rename(&elsewhere, &store)?;
    beside.ask(lab, &["flush"])?;
    // A partial upload from a crash is removed at the next mount.
    fs::write(store.join("blobs/00000000000000ff#1"), "half")?;
    beside.mount.kill()?;
    beside.mount.fsck()?;
    beside.mount.start()?;
    ensure!(!store.join("blobs/00000000000000ff#1").exists(), "the partial upload remains");
    beside.expect("dir/large", &large)?;
    // GC removes deleted content, and `store rm` removes everything else that the store created.
    fs::remove_dir_all(beside.mount.point().join("dir"))?;
    wait_until("the store is empty", TIMEOUT, || {
        beside.ask(lab, &["gc"])?;
        Ok(stored(&store)? == 0)
    })?;
    let output = Tool::new(&lab.binary).args(["store", "rm", "disk", "--mount"]).arg(beside.mount.point()).ok()?;
    ensure!(output.contains("free for another volume"), "store rm printed {output:?}");
    ensure!(fs::read_dir(&store)?.count() == 0, "something is left in the directory");
    beside.expect("here", &here)?;
    beside.mount.stop()?;
    beside.mount.fsck()
}

fn first(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "folders")?;
    let key = scratch.path().join("key");
    fs::write(&key, format!("k:{}", "3c".repeat(32)))?;
    let store = scratch.subdir("disk")?.join("store");
    let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&[
        "--store",
        &format!("file://{}", store.display()),
        "--store-compression",
        "zstd",
        "--store-key",
        &format!("file:{}", key.display()),
    ]);
    let mut beside = LocalVolume { mount, scratch, seed: lab.seed };
    beside.mount.start()?;
    let random = beside.file("random", 5 << 20)?;
    let zeros = vec![b'z'; 30 << 20];
    fs::write(beside.mount.point().join("zeros"), &zeros)?;
    fs::File::open(beside.mount.point().join("random"))?.sync_all().during("fsync")?;
    ensure!(stored(&store)? >= 5 << 20, "fsync returned before it was in the store");
    beside.ask(lab, &["flush"])?;
    let bytes = stored(&store)?;
    ensure!(bytes < 8 << 20, "{bytes} bytes of 35 MiB are in the store: nothing was compressed");
    beside.remount_empty("")?;
    beside.expect("random", &random)?;
    beside.expect("zeros", &zeros)?;
    let scrubbed = beside.ask(lab, &["scrub"])?;
    ensure!(scrubbed.contains("no damage"), "{scrubbed:?}");
    // Mounting a copy of the data directory takes the store over.
    beside.mount.stop()?;
    let second = Scratch::new(&lab.scratch, "folders")?;
    let copy = second.path().join("data");
    Tool::new("cp").arg("-a").arg(beside.mount.data()).arg(&copy).ok()?;
    let mut other = lab.mount_on(&copy, &second)?;
    other.start()?;
    other.stop()?;
    ensure!(beside.mount.start().is_err(), "the older copy was mounted");
    let words = beside.mount.log_tail();
    ensure!(words.contains("after this copy of its data directory was made"), "{words}");
    Ok(())
}

fn refusals(lab: &Lab) -> Check {
    let beside = LocalVolume::new(lab, &[])?;
    let (mount, data, disk) = (beside.mount.point(), beside.mount.data(), beside.disk());
    fs::create_dir(mount.join("inside"))?;
    std::os::unix::fs::symlink(mount, disk.join("link"))?;
    let taken = disk.join("taken");
    fs::create_dir(&taken)?;
    let mark = "nexus volume in an object store, format 1\nvolume somebody\nepoch 1\nword x\n";
    fs::write(taken.join("NEXUS"), mark)?;
    for (path, says) in [
        (mount.join("inside"), "inside the Nexus mount"),
        (disk.join("link/inside"), "inside the Nexus mount"),
        (data.to_owned(), "must not contain each other"),
        (data.join("blobs"), "must not contain each other"),
        (taken.clone(), "volume somebody has its content in"),
        (taken.join("below"), "is another store"),
        (disk.join("not/there"), "create it"),
    ] {
        let refused = beside.add(lab, "x", &format!("file://{}", path.display()))?;
        ensure!(refused.code != 0 && refused.err.contains(says), "{}: {refused:?}", path.display());
    }
    ensure!(!disk.join("not").exists() && !taken.join("below").exists(), "a rejected store left a directory behind");
    let refused = beside.add(lab, "x", "file://relative")?;
    ensure!(refused.code != 0 && refused.err.contains("absolute path"), "{refused:?}");
    // A volume mounted over its own store would deadlock.
    let second = Scratch::new(&lab.scratch, "folders")?;
    let over = second.subdir("over")?;
    let ended = Tool::new(&lab.binary)
        .arg("mount")
        .arg(&over)
        .arg("--data")
        .arg(second.path().join("data"))
        .args(["--store", &format!("file://{}/store", over.display())])
        .run()?;
    ensure!(ended.code != 0 && ended.err.contains("outside all Nexus mounts"), "{ended:?}");
    ensure!(!second.path().join("data").exists(), "a data directory was created");
    beside.finish()
}

fn memory(lab: &Lab) -> Check {
    let second = Scratch::new(&lab.scratch, "folders")?;
    let refused = Tool::new(&lab.binary)
        .arg("mount")
        .arg(second.subdir("point")?)
        .arg("--data")
        .arg(second.path().join("data"))
        .args(["--store", "memory://"])
        .run()?;
    ensure!(refused.code != 0 && refused.err.contains("--volatile"), "{refused:?}");
    ensure!(!second.path().join("data").exists(), "a data directory was created");
    // A volume that is entirely volatile.
    let mut gone = LocalVolume::new(lab, &["--store", "memory://", "--volatile"])?;
    let content = gone.file("file", 10 << 20)?;
    gone.ask(lab, &["flush"])?;
    gone.expect("file", &content)?;
    ensure!(gone.ask(lab, &["status"])?.contains("LOST when the daemon exits"), "status does not mark it");
    gone.mount.stop()?;
    let words = gone.mount.log_tail();
    ensure!(words.contains("lost when it is unmounted"), "the mount printed {words}");
    gone.mount.start()?;
    ensure!(fs::read_dir(gone.mount.point())?.count() == 0, "a volatile volume did not start empty");
    gone.file("again", 1 << 20)?;
    gone.ask(lab, &["flush"])?;
    gone.mount.stop()?;
    // A memory store next to a durable one: only its own content is lost, and the loss is reported.
    let mut beside = LocalVolume::new(lab, &[])?;
    let output = beside.add(lab, "mem", "memory://")?;
    ensure!(output.code == 0 && output.out.contains("LOST when the daemon exits"), "{output:?}");
    let listed = Tool::new(&lab.binary).args(["store", "ls", "--mount"]).arg(beside.mount.point()).ok()?;
    ensure!(listed.contains("memory:// (in memory: LOST"), "store ls printed {listed:?}");
    fs::create_dir(beside.mount.point().join("dir"))?;
    Tool::new(&lab.binary).arg("place").arg(beside.mount.point().join("dir")).arg("mem").ok()?;
    let lost = beside.file("dir/lost", 2 << 20)?;
    let kept = beside.file("kept", 1 << 20)?;
    beside.ask(lab, &["flush"])?;
    beside.expect("dir/lost", &lost)?;
    // A crash loses it too, but not files that were synced later.
    let synced = beside.file("synced", 100_000)?;
    fs::File::open(beside.mount.point().join("synced"))?.sync_all().during("fsync")?;
    beside.mount.kill()?;
    fs::remove_dir_all(beside.mount.data().join("cache.1"))?;
    beside.mount.start().during("after a crash")?;
    beside.expect("synced", &synced)?;
    ensure!(beside.mount.point().join("dir/lost").metadata()?.len() == 2 << 20, "its name is lost, too");
    beside.mount.stop()?;
    fs::create_dir_all(beside.mount.data().join("cache.1"))?;
    fs::remove_dir_all(beside.mount.data().join("cache.1"))?;
    beside.mount.start()?;
    let words = beside.mount.log_tail();
    ensure!(words.contains("store mem was in memory"), "the mount printed {words}");
    beside.expect("kept", &kept)?;
    let read = fs::read(beside.mount.point().join("dir/lost"));
    let errno = read.err().and_then(|error| error.raw_os_error());
    ensure!(errno == Some(rustix::io::Errno::IO.raw_os_error()), "lost content gave {errno:?}");
    let anew = beside.file("dir/lost", 3 << 20)?;
    beside.ask(lab, &["flush"])?;
    beside.expect("dir/lost", &anew)?;
    fs::remove_dir_all(beside.mount.point().join("dir"))?;
    wait_until("the store can be removed", TIMEOUT, || {
        let tool = Tool::new(&lab.binary).args(["store", "rm", "mem", "--mount"]).arg(beside.mount.point());
        Ok(tool.run()?.code == 0)
    })?;
    beside.mount.stop()?;
    beside.mount.fsck()
}
