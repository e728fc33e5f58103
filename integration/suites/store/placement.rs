//! Volumes with several stores: adding stores while mounted, placement, migration, and what fsync waits for.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::{TIMEOUT, drop_pages};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Ended, Tool, wait_until};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("stores are added and removed while the volume is mounted", add_and_remove),
        Case::new("a prefix that is in use is rejected", taken),
        Case::new("a read-only mount does not move content", read_only),
        Case::new("fsync waits for the store as the placement says", fsync),
        Case::new("the daemon is killed during a migration", killed).long(),
        Case::new("content is warmed up and evicted on request", resident),
        Case::new("a warm-up keeps the part of its content that was cached already", warm_up_beside_cached),
        Case::new("scrub bypasses the cache, and a gc dry run changes nothing", scrub_and_dry_run),
    ]
}

/// A server, and a local volume with an additional store `far` on it.
struct TieredVolume {
    // Fields are dropped in this order.
    mount: Mount,
    server: Server,
    _scratch: Scratch,
    seed: u64,
}

impl TieredVolume {
    fn new(lab: &Lab) -> Check<TieredVolume> {
        let scratch = Scratch::new(&lab.scratch, "store")?;
        let server = Server::start(lab, &scratch)?;
        let mut mount = server.credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
        mount.start()?;
        let near = TieredVolume { mount, server, _scratch: scratch, seed: lab.seed };
        near.add(lab, "far")?.ok()?;
        Ok(near)
    }

    fn add(&self, lab: &Lab, name: &str) -> Check<Tool> {
        self.add_at(lab, name, name)
    }

    fn add_at(&self, lab: &Lab, name: &str, prefix: &str) -> Check<Tool> {
        Ok(Tool::new(&lab.binary)
            .args(["store", "add", name, &self.server.url(prefix), "--endpoint", &self.server.endpoint()])
            .arg("--mount")
            .arg(self.mount.point()))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.mount.point().join(name)
    }

    fn file(&self, name: &str, bytes: usize) -> Check<Vec<u8>> {
        let content = Random::new(self.seed ^ bytes as u64).bytes(bytes);
        fs::write(self.path(name), &content)?;
        Ok(content)
    }

    fn expect(&self, name: &str, content: &[u8]) -> Check {
        let read = fs::read(self.path(name)).during(format!("reading {name}"))?;
        ensure!(read == content, "{name} has wrong content, with seed {}", self.seed);
        Ok(())
    }

    fn place(&self, lab: &Lab, name: &str, store: &str) -> Check<String> {
        Tool::new(&lab.binary).arg("place").arg(self.path(name)).arg(store).ok()
    }

    fn migrate(&self, lab: &Lab, name: &str, store: &str) -> Check<String> {
        Tool::new(&lab.binary).arg("migrate").arg(self.path(name)).arg(store).ok()
    }

    fn flush(&self, lab: &Lab) -> Check {
        Tool::new(&lab.binary).arg("flush").arg(self.mount.point()).ok().map(drop)
    }

    /// The total size of the blobs in the bucket.
    fn stored(&self) -> Check<u64> {
        let blobs = self.server.blobs("far")?;
        Ok(blobs.iter().filter_map(|blob| blob.metadata().ok()).map(|meta| meta.len()).sum())
    }

    /// The bytes of a file that are pending upload.
    fn pending(&self, name: &str) -> Check<u64> {
        let output = Tool::new("getfattr").args(["--only-values", "-n", "nexus.pending"]).arg(self.path(name)).ok()?;
        match output.trim().parse() {
            Ok(bytes) => Ok(bytes),
            Err(_) => fail!("nexus.pending of {name} is {output:?}"),
        }
    }

    /// Unmounts, deletes the cache, and mounts again.
    fn remount_empty(&mut self) -> Check {
        self.mount.stop()?;
        self.mount.fsck()?;
        let cache = self.mount.data().join("cache.1");
        if cache.exists() {
            fs::remove_dir_all(cache).during("deleting the cache")?;
        }
        self.mount.start()
    }

    fn finish(mut self) -> Check {
        self.mount.stop()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

fn add_and_remove(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    let again = near.add(lab, "far")?.run()?;
    ensure!(again.code != 0 && again.err.contains("there is a store far already"), "{:?}", again.err);
    fs::create_dir_all(near.path("dir/old"))?;
    fs::create_dir(near.path("here"))?;
    let before = near.file("dir/old/before", 3 << 20)?;
    Tool::new("cp").arg("--reflink=auto").args([near.path("dir/old/before"), near.path("dir/old/copy")]).ok()?;
    let output = near.place(lab, "dir", "far")?;
    ensure!(output.contains("4 of 4"), "place printed {output:?}");
    let output = Tool::new(&lab.binary).arg("place").arg(near.path("dir/old/before")).ok()?;
    ensure!(
        output.lines().nth(1).is_some_and(|row| row.starts_with("far    as the store  /")),
        "place printed {output:?}"
    );
    // An unknown store is rejected even if there is nothing to move.
    for (what, name) in [("place", "dir"), ("migrate", "here")] {
        let unknown = Tool::new(&lab.binary).arg(what).arg(near.path(name)).arg("nowhere").run()?;
        ensure!(unknown.code != 0 && unknown.err.contains("there are: default, far"), "{what}: {:?}", unknown.err);
    }
    // New files and directories inherit the placement. Files elsewhere are unaffected.
    fs::create_dir(near.path("dir/old/new"))?;
    let placed = near.file("dir/old/new/placed", 5 << 20)?;
    let beside = near.file("here/beside", 7 << 20)?;
    near.flush(lab)?;
    let stored = near.stored()?;
    ensure!((5 << 20..6 << 20).contains(&stored), "{stored} bytes are in the bucket");
    // Existing content migrates, and shared content only once.
    near.migrate(lab, "dir", "far")?;
    near.flush(lab)?;
    let stored = near.stored()?;
    ensure!((8 << 20..9 << 20).contains(&stored), "{stored} bytes are in the bucket after 3 MiB moved there");
    near.remount_empty()?;
    for (name, content) in [
        ("dir/old/before", &before),
        ("dir/old/copy", &before),
        ("dir/old/new/placed", &placed),
        ("here/beside", &beside),
    ] {
        near.expect(name, content)?;
    }
    let listed = Tool::new(&lab.binary).args(["store", "ls", "--mount"]).arg(near.mount.point()).ok()?;
    ensure!(listed.contains("default") && listed.contains("far") && listed.contains("s3://"), "{listed:?}");
    // A store can be removed once it holds no content and no placement names it.
    let remove = || Tool::new(&lab.binary).args(["store", "rm", "far", "--mount"]).arg(near.mount.point()).run();
    let refused = remove()?;
    ensure!(refused.code != 0 && refused.err.contains("nexus-fuse migrate"), "{:?}", refused.err);
    near.migrate(lab, "dir", "default")?;
    let refused = remove()?;
    ensure!(refused.code != 0 && refused.err.contains("nexus-fuse place"), "{:?}", refused.err);
    near.place(lab, "dir", "default")?;
    let removed = remove()?;
    ensure!(removed.code == 0, "{:?}", removed.err);
    ensure!(near.stored()? == 0, "{} bytes are left in the bucket", near.stored()?);
    near.remount_empty()?;
    near.expect("dir/old/copy", &before)?;
    near.expect("dir/old/new/placed", &placed)?;
    // The removed store's number is not reused.
    near.add(lab, "other")?.ok()?;
    near.place(lab, "here", "other")?;
    near.file("here/late", 1 << 20)?;
    near.flush(lab)?;
    ensure!(!near.server.blobs("other")?.is_empty(), "nothing is in the second store");
    near.finish()
}

fn taken(lab: &Lab) -> Check {
    let near = TieredVolume::new(lab)?;
    let refused = |prefix: &str, says: &str| -> Check {
        let output = near.add_at(lab, "other", prefix)?.run()?;
        ensure!(output.code != 0 && output.err.contains(says), "{prefix}: {output:?}");
        Ok(())
    };
    refused("far", "is store far already")?;
    refused("far/blobs", "must not contain each other")?;
    refused("", "must not contain each other")?;
    // This volume claims the prefix, but none of its stores uses it, so its content is unknown.
    let claim = near.server.claim("beside");
    fs::create_dir_all(claim.parent().unwrap_or(&claim))?;
    fs::copy(near.server.claim("far"), &claim)?;
    refused("beside", "delete the object NEXUS")?;
    fs::remove_file(&claim)?;
    near.add_at(lab, "other", "beside")?.ok()?;
    near.finish()
}

fn read_only(lab: &Lab) -> Check {
    let near = TieredVolume::new(lab)?;
    let content = near.file("file", 1 << 20)?;
    fs::create_dir(near.path("dir"))?;
    let remount =
        |options: &str| Tool::new(&lab.binary).arg("mount").arg(near.mount.point()).args(["-o", options]).ok();
    remount("remount,ro")?;
    let (file, point) = (near.path("file"), near.mount.point().to_owned());
    let run = |words: &[&str], path: &Path| Tool::new(&lab.binary).args(words).arg(path).run();
    let refused = |output: Ended| -> Check {
        ensure!(output.code != 0 && output.err.contains("is mounted read-only"), "{output:?}");
        Ok(())
    };
    refused(Tool::new(&lab.binary).arg("migrate").arg(&file).arg("far").run()?)?;
    refused(Tool::new(&lab.binary).arg("place").arg(&file).arg("far").run()?)?;
    refused(near.add(lab, "other")?.run()?)?;
    refused(run(&["share"], &near.path("dir"))?)?;
    refused(run(&["store", "rm", "far", "--mount"], &point)?)?;
    // Commands that change no file still work.
    for words in [&["flush"][..], &["gc"], &["warmup"], &["evict"], &["place"], &["scrub"]] {
        let output = run(words, if words == ["place"] { &file } else { &point })?;
        ensure!(output.code == 0, "{words:?}: {output:?}");
    }
    Tool::new(&lab.binary).args(["store", "set", "far", "--max-requests", "5", "--mount"]).arg(&point).ok()?;
    near.expect("file", &content)?;
    remount("remount,rw")?;
    near.migrate(lab, "file", "far")?;
    near.flush(lab)?;
    ensure!(near.stored()? >= 1 << 20, "it has not moved");
    near.expect("file", &content)?;
    near.finish()
}

fn write_synced(path: &Path, content: &[u8]) -> Check {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all().during(format!("fsync of {}", path.display()))
}

fn fsync(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    for dir in ["remote", "local", "here"] {
        fs::create_dir(near.path(dir))?;
    }
    near.place(lab, "remote", "far")?;
    Tool::new(&lab.binary).arg("place").arg(near.path("local")).args(["far", "--fsync", "local"]).ok()?;
    near.file("remote/a", 100_000)?;
    ensure!(near.pending("remote/a")? == 100_000, "{} bytes wait", near.pending("remote/a")?);
    write_synced(&near.path("here/a"), b"here")?;
    ensure!(near.stored()? == 0, "something was uploaded");
    File::open(near.path("remote/a"))?.sync_all().during("fsync")?;
    ensure!(near.stored()? >= 100_000, "fsync returned before it was in the store");
    ensure!(near.pending("remote/a")? == 0, "{} bytes wait after fsync", near.pending("remote/a")?);
    // A copy from another store is uploaded too, although cp asks for a reflink.
    near.file("here/source", 1 << 20)?;
    Tool::new("cp").args([near.path("here/source"), near.path("remote/copied")]).ok()?;
    Tool::new("sync").arg(near.path("remote/copied")).ok()?;
    ensure!(near.stored()? >= 1 << 20, "fsync returned, and the copy is not in the store");
    // Concurrent fsyncs share requests.
    let before = near.server.blobs("far")?.len();
    std::thread::scope(|scope| -> Check {
        let writers: Vec<_> = (0..16)
            .map(|writer| {
                let near = &near;
                scope.spawn(move || -> Check {
                    for i in 0..20 {
                        write_synced(&near.path(&format!("remote/{writer}-{i}")), &[writer as u8; 4096])?;
                    }
                    Ok(())
                })
            })
            .collect();
        for writer in writers {
            match writer.join() {
                Ok(done) => done?,
                Err(_) => fail!("a writer panicked"),
            }
        }
        Ok(())
    })?;
    let made = near.server.blobs("far")?.len() - before;
    println!("  320 files of 4 KiB, synced one by one by 16 writers: {made} objects");
    ensure!(made < 200, "{made} objects for 320 files");
    for writer in 0..16 {
        for i in 0..20 {
            ensure!(near.pending(&format!("remote/{writer}-{i}"))? == 0, "file {writer}-{i} waits after fsync");
        }
    }
    // While the store is down, only an fsync that requires the store blocks, until it is back.
    near.server.stop()?;
    write_synced(&near.path("local/b"), &[7; 50_000])?;
    write_synced(&near.path("here/b"), b"here")?;
    let path = near.path("remote/b");
    let waiting = std::thread::spawn(move || write_synced(&path, &[8; 50_000]));
    wait_until("the file is written", TIMEOUT, || {
        Ok(near.path("remote/b").metadata().is_ok_and(|meta| meta.len() == 50_000))
    })?;
    ensure!(!waiting.is_finished(), "fsync returned without the store");
    near.server.resume()?;
    match waiting.join() {
        Ok(done) => done?,
        Err(_) => fail!("the writer panicked"),
    }
    ensure!(near.pending("remote/b")? == 0, "it waits after fsync");
    near.remount_empty()?;
    near.expect("remote/b", &[8; 50_000])?;
    near.expect("local/b", &[7; 50_000])?;
    near.mount.stop()?;
    near.mount.fsck()
}

fn killed(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    fs::create_dir(near.path("dir"))?;
    let contents: Vec<Vec<u8>> =
        (0..8).map(|i| near.file(&format!("dir/f{i}"), (20 << 20) + i)).collect::<Check<_>>()?;
    let mut seen = 0;
    for round in 0..3 {
        let mut migrate = std::process::Command::new(&lab.binary);
        migrate.arg("migrate").arg(near.path("dir")).arg("far");
        let mut migrate = migrate.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let come =
            wait_until("something has moved", TIMEOUT, || Ok(near.stored()? > seen || migrate.try_wait()?.is_some()));
        near.mount.kill()?;
        migrate.wait()?;
        come?;
        seen = near.stored()?;
        near.mount.fsck().during(format!("after kill {round}"))?;
        near.mount.start()?;
        for (i, content) in contents.iter().enumerate() {
            near.expect(&format!("dir/f{i}"), content).during(format!("after kill {round}"))?;
        }
    }
    near.migrate(lab, "dir", "far")?;
    near.flush(lab)?;
    near.remount_empty()?;
    for (i, content) in contents.iter().enumerate() {
        near.expect(&format!("dir/f{i}"), content)?;
    }
    near.finish()
}

fn scrub_and_dry_run(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    fs::create_dir(near.path("dir"))?;
    near.place(lab, "dir", "far")?;
    let content = near.file("dir/kept", 6 << 20)?;
    near.file("dir/gone", 5 << 20)?;
    near.flush(lab)?;
    let scrub = || Tool::new(&lab.binary).arg("scrub").arg(near.mount.point()).run();
    let clean = scrub()?;
    ensure!(clean.code == 0 && clean.out.contains("no damage"), "{:?} {:?}", clean.out, clean.err);
    let blob = match near.server.blobs("far")?.pop() {
        Some(blob) => blob,
        None => fail!("nothing is in the bucket"),
    };
    let object = fs::OpenOptions::new().read(true).write(true).open(&blob)?;
    let mut byte = [0];
    object.read_exact_at(&mut byte, 300_000)?;
    object.write_all_at(&[byte[0] ^ 1], 300_000)?;
    // The cached copy is intact.
    near.expect("dir/kept", &content)?;
    let found = scrub()?;
    let name = blob.file_name().unwrap_or_default().to_string_lossy().into_owned();
    ensure!(found.code == 1 && found.out.contains(&name), "{} {:?} {:?}", found.code, found.out, found.err);
    object.write_all_at(&byte, 300_000)?;
    ensure!(scrub()?.code == 0, "scrub fails after the object was repaired");
    fs::remove_file(near.path("dir/gone"))?;
    let stored = near.stored()?;
    Tool::new(&lab.binary).args(["gc", "--dry-run"]).arg(near.mount.point()).ok()?;
    ensure!(near.stored()? == stored, "a dry run changed the bucket");
    near.expect("dir/kept", &content)?;
    near.mount.stop()?;
    let log = near.mount.log()?;
    let errors: Vec<&str> = log.lines().filter(|line| line.contains(" ERROR ") || line.contains("panicked")).collect();
    ensure!(matches!(errors[..], [error] if error.contains(&name)), "the damage is not the one error: {errors:?}");
    near.mount.fsck()
}

fn resident(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    fs::create_dir(near.path("dir"))?;
    near.place(lab, "dir", "far")?;
    let small: Vec<Vec<u8>> = (0..50).map(|i| near.file(&format!("dir/{i}"), 5_000 + i)).collect::<Check<_>>()?;
    let large = near.file("dir/large", 40 << 20)?;
    let run = |command: &[&str]| Tool::new(&lab.binary).args(command).arg(near.path("dir")).ok();
    // Most of the content is pending upload, and cannot be evicted.
    let output = run(&["evict"])?;
    ensure!(output.contains("MiB pending upload"), "{output:?}");
    near.expect("dir/large", &large)?;
    near.flush(lab)?;
    near.remount_empty()?;
    let run = |command: &[&str]| Tool::new(&lab.binary).args(command).arg(near.path("dir")).ok();
    let here = || -> Check<Vec<String>> {
        let output = run(&["du", "--cached"])?;
        let line = output.lines().nth(1).unwrap_or_default();
        Ok(line.split_whitespace().map(str::to_owned).collect())
    };
    let gets = || status::store_counter(&near.mount, "gets");
    let all = here()?;
    ensure!(all.starts_with(&["40.2", "MiB", "0", "B", "0", "B"].map(str::to_owned)), "{all:?}");
    run(&["warmup"])?;
    let all = here()?;
    ensure!(all.starts_with(&["40.2", "MiB", "40.2", "MiB", "0", "B"].map(str::to_owned)), "{all:?}");
    let before = gets()?;
    for (i, content) in small.iter().enumerate() {
        near.expect(&format!("dir/{i}"), content)?;
    }
    near.expect("dir/large", &large)?;
    ensure!(gets()? == before, "{} requests for cached content", gets()? - before);
    run(&["warmup"])?;
    ensure!(gets()? == before, "it was fetched twice");
    let output = run(&["evict"])?;
    ensure!(output.starts_with("evicted ") && output.trim().ends_with("MiB"), "{output:?}");
    let all = here()?;
    ensure!(all.starts_with(&["40.2", "MiB", "0", "B", "0", "B"].map(str::to_owned)), "{all:?}");
    drop_pages(near.mount.point())?;
    near.expect("dir/large", &large)?;
    ensure!(gets()? > before, "evicted content was read without a request");
    // Warming up more than the cache holds is rejected.
    near.mount.stop()?;
    near.mount = near.mount.with_arguments(&["--store-cache", "10M"]);
    near.mount.start()?;
    let refused = Tool::new(&lab.binary).arg("warmup").arg(near.path("dir")).run()?;
    ensure!(refused.code != 0 && refused.err.contains("--store-cache"), "{:?}", refused.err);
    near.finish()
}

/// The cache holds two of the three files, and `dir/old` is the least recently used when `dir/new` needs room.
fn warm_up_beside_cached(lab: &Lab) -> Check {
    let mut near = TieredVolume::new(lab)?;
    for dir in ["dir", "other"] {
        fs::create_dir(near.path(dir))?;
        near.place(lab, dir, "far")?;
    }
    for name in ["dir/old", "dir/new", "other/file"] {
        near.file(name, 4 << 20)?;
        // No two of the files share an object.
        near.flush(lab)?;
    }
    near.mount = near.mount.with_arguments(&["--store-cache", "10M"]);
    near.remount_empty()?;
    let run = |command: &[&str], name: &str| Tool::new(&lab.binary).args(command).arg(near.path(name)).ok();
    run(&["warmup"], "dir/old")?;
    run(&["warmup"], "other")?;
    run(&["warmup"], "dir")?;
    let usage = run(&["du", "--cached"], "dir")?;
    let sizes: Vec<_> = usage.lines().nth(1).unwrap_or_default().split_whitespace().collect();
    ensure!(sizes.starts_with(&["8", "MiB", "8", "MiB"]), "{usage}");
    near.finish()
}
