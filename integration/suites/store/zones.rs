//! Zones in a volume's backups, with a second member that has no store.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

const FILL: &str = "mkdir -p $0/sub && cd $0 && echo text > small && head -c 9000000 /dev/urandom > large && \
                    ln -s sub link && ln small sub/hard && setfattr -n user.x -v y small && truncate -s 5M sparse";

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a shared zone is restored with what other members wrote", shared),
        Case::new("a joined zone is backed up on request", joined),
        Case::new("a zone keeps its last backup while a member's content is out of reach", out_of_reach),
        Case::new("content that was out of reach is backed up when it is back", back_in_reach),
        Case::new("damaged and missing content costs a restore only its own files", damaged_copies),
        Case::new("scrub finds a damaged or missing copy, which is made again", scrubbed),
        Case::new("copies are made again once all members are upgraded", upgraded),
        Case::new("a zone that nobody backs up any more is a warning", abandoned),
        Case::new("a zone's last backup outlives its destruction", destroyed),
        Case::new("a damaged last backup of a zone is reported, and no later one builds on it", destroyed_and_damaged),
        Case::new("a zone that is larger than its memtables is restored whole", large),
    ]
}

/// A volume with a store, and one without.
struct Pair {
    far: RemoteVolume,
    other: Mount,
    _scratch: Scratch,
}

impl Pair {
    fn new(lab: &Lab) -> Check<Pair> {
        Pair::with(lab, &[])
    }

    /// Starts both with further `arguments`.
    fn with(lab: &Lab, arguments: &[&str]) -> Check<Pair> {
        let address = ports::address()?;
        let far =
            RemoteVolume::with(lab, "store", &[&["--listen", &address, "--store-backup", "1h"], arguments].concat())?;
        let scratch = Scratch::new(&lab.scratch, "member")?;
        let other = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(arguments);
        let mut other = other.with_arguments(&["--listen", &ports::address()?]);
        other.start()?;
        Ok(Pair { far, other, _scratch: scratch })
    }

    /// The objects with copies of the other member's content, and with kept backups.
    fn copies(&self) -> Check<Vec<PathBuf>> {
        let mut objects = self.far.server.backups("volume")?;
        objects.retain(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"0000008")));
        Ok(objects)
    }

    /// Has the other member write a file in the zone, and returns its content once the zone has committed it.
    fn write_theirs(&self, name: &str, bytes: usize) -> Check<Vec<u8>> {
        let content = Random::new(bytes as u64).bytes(bytes);
        fs::write(project(&self.other).join(name), &content)?;
        let here = project(&self.far.mount).join(name);
        wait_until("the file to arrive", TIMEOUT, || Ok(fs::metadata(&here).is_ok_and(|it| it.len() == bytes as u64)))?;
        Ok(content)
    }

    /// The size of the backups and of the copies that they need.
    fn backup_bytes(&self) -> Check<u64> {
        self.far.server.backups("volume")?.iter().map(|object| Ok(fs::metadata(object)?.len())).sum()
    }

    /// Loses the volume with the store, restores it, and mounts it. Returns what `restore` has said.
    fn restore(&mut self) -> Check<String> {
        self.far.lose()?;
        let said = self.far.restore(&[])?;
        self.far.mount.fsck()?;
        self.far.mount.start().map(|()| said)
    }
}

fn project(mount: &Mount) -> PathBuf {
    mount.point().join("project")
}

fn share(from: &Mount, to: &Mount, flags: &[&str]) -> Check {
    fs::create_dir_all(project(from))?;
    let invitation = from.program().arg("share").arg(project(from)).args(flags).ok()?;
    to.program().args(["join", invitation.trim()]).arg(project(to)).ok().map(drop)
}

fn fill(dir: &Path) -> Check {
    Tool::shell(FILL).arg(dir).ok().map(drop)
}

fn is_as(expected: &tree::Tree, dir: &Path) -> Check {
    // Mounting the new inner zone changes its directory.
    let same_times = |one: &tree::Entry, other: &tree::Entry| one.mtime == other.mtime || one.first_name.is_empty();
    let differences = tree::differences(expected, &tree::read(dir)?, same_times);
    ensure!(differences.is_empty(), "the restored zone differs: {differences:?}");
    Ok(())
}

fn flush(mount: &Mount) -> Tool {
    mount.program().arg("flush").arg(mount.point())
}

/// A command whose words are separated by spaces, run in the volume's root.
fn command(mount: &Mount, line: &str) -> Tool {
    mount.program().args(line.split(' ')).within(mount.point())
}

/// Changes one byte of a file.
fn flip(path: &Path, at: usize) -> Check {
    let mut bytes = fs::read(path)?;
    let Some(byte) = bytes.get_mut(at) else { fail!("{} is too short", path.display()) };
    *byte ^= 1;
    Ok(fs::write(path, bytes)?)
}

fn is_unreadable(path: &Path) -> Check {
    let read = fs::read(path).map(|bytes| bytes.len()).map_err(|error| error.raw_os_error());
    ensure!(read == Err(Some(5)), "reading {} gave {read:?}, not EIO", path.display());
    Ok(())
}

fn shared(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    let here = project(&pair.far.mount);
    fill(&here.join("before"))?;
    share(&pair.far.mount, &pair.other, &[])?;
    fill(&here.join("inner"))?;
    pair.far.mount.program().arg("share").arg(here.join("inner")).ok()?;
    pair.far.mount.program().args(["quota", "set"]).arg(&here).args(["--size", "1G"]).ok()?;
    fill(&project(&pair.other).join("theirs"))?;
    flush(&pair.far.mount).ok()?;
    // The second backup is an incremental one.
    Tool::shell("echo more >> theirs/small; rm before/large; mv theirs/large moved")
        .within(project(&pair.other))
        .ok()?;
    fs::write(here.join("mine"), "new")?;
    flush(&pair.far.mount).ok()?;
    let expected = tree::read(&here)?;
    pair.other.kill()?;

    let said = pair.restore()?;
    ensure!(said.contains("zone project is a new zone") && said.contains("zone inner is a new zone"), "{said}");
    is_as(&expected, &here)?;
    let quotas = pair.far.mount.program().args(["quota", "ls", "--mount"]).arg(pair.far.mount.point()).ok()?;
    ensure!(quotas.contains("project"), "{quotas}");

    // The new zone works alone, takes members, and is backed up in its turn.
    fs::write(here.join("after"), "restored")?;
    let scratch = Scratch::new(&lab.scratch, "third")?;
    let mut third =
        lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&["--listen", &ports::address()?]);
    third.start()?;
    let invitation = pair.far.mount.program().args(["zone", "invite"]).arg(&here).ok()?;
    third.program().args(["join", invitation.trim()]).arg(project(&third)).ok()?;
    ensure!(
        fs::read(project(&third).join("moved"))? == fs::read(here.join("moved"))?,
        "the new member reads other bytes"
    );
    flush(&pair.far.mount).ok()?;
    let expected = tree::read(&here)?;
    third.kill()?;
    pair.restore()?;
    is_as(&expected, &here)?;
    pair.far.mount.kill()?;
    pair.far.mount.fsck()
}

fn joined(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    let here = project(&pair.far.mount);
    fill(&project(&pair.other))?;
    share(&pair.other, &pair.far.mount, &[])?;
    let status =
        |pair: &Pair| pair.far.mount.program().arg("status").arg(pair.far.mount.point()).run().map(|it| it.out);
    ensure!(status(&pair)?.contains("without zone project"), "status does not say that the zone is left out");
    let refused = pair.other.program().args(["zone", "backup"]).arg(project(&pair.other)).run()?;
    ensure!(refused.code != 0 && refused.err.contains("makes no backups"), "{refused:?}");

    flush(&pair.far.mount).ok()?;
    let without = pair.backup_bytes()?;
    let choose = |pair: &Pair, flags: &[&str]| {
        pair.far.mount.program().args(["zone", "backup"]).arg(&here).args(flags).ok()?;
        flush(&pair.far.mount).ok()
    };
    choose(&pair, &[])?;
    ensure!(!status(&pair)?.contains("without zone"), "status still says that the zone is left out");
    ensure!(pair.backup_bytes()? > without + 9_000_000, "the other member's content is not in the store");
    choose(&pair, &["--no"])?;
    ensure!(pair.backup_bytes()? < without + 1_000_000, "the copies have stayed in the store");
    choose(&pair, &[])?;

    let expected = tree::read(&here)?;
    pair.far.mount.program().args(["branch", "create"]).arg(&here).arg("work").ok()?;
    flush(&pair.far.mount).ok()?;
    pair.other.kill()?;
    let said = pair.restore()?;
    ensure!(said.contains("branch work cannot be opened") && said.contains("schedules"), "{said}");
    is_as(&expected, &here)?;

    choose(&pair, &["--no"])?;
    let said = pair.restore()?;
    ensure!(said.contains("zone project at /project are not restored"), "{said}");
    // The store has blobs of the first restore that no file uses, whose ids must not be given out again.
    fs::write(pair.far.mount.point().join("later"), "new")?;
    flush(&pair.far.mount).ok().map(drop)
}

fn out_of_reach(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    let here = project(&pair.far.mount);
    fill(&here)?;
    share(&pair.far.mount, &pair.other, &["--replicas", "1"])?;
    flush(&pair.far.mount).ok()?;
    let expected = tree::read(&here)?;
    Tool::shell("rm large; echo out of reach > small").within(project(&pair.other)).ok()?;
    wait_until("the change to arrive", TIMEOUT, || Ok(fs::metadata(here.join("small"))?.len() == 13))?;
    pair.other.kill()?;
    // After a crash, the next backup would be a full one, which replaces all others.
    pair.far.mount.kill()?;
    pair.far.mount.start()?;
    fs::write(pair.far.mount.point().join("outside"), "backed up")?;
    let flushed = flush(&pair.far.mount).run()?;
    let lacking = "the backup of zone project lacks 13 B that other members wrote, such as /small";
    ensure!(flushed.code != 0 && flushed.err.contains(lacking), "{flushed:?}");

    let status = pair.far.mount.program().arg("status").arg(pair.far.mount.point()).run()?;
    ensure!(status.out.contains(lacking), "{status:?}");
    pair.far.mount.program().arg("gc").arg(pair.far.mount.point()).run()?;

    let said = pair.restore()?;
    ensure!(said.contains("  /project/small") && said.contains("--from-backup"), "{said}");
    ensure!(
        fs::read(pair.far.mount.point().join("outside"))? == b"backed up",
        "the rest of the volume was held back too"
    );
    ensure!(!here.join("large").exists(), "the rest of the zone was held back too");
    is_unreadable(&here.join("small"))?;
    command(&pair.far.mount, "zone restore project complete --from-backup").ok()?;
    is_as(&expected, &pair.far.mount.point().join("complete"))
}

fn back_in_reach(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    share(&pair.far.mount, &pair.other, &["--replicas", "1"])?;
    flush(&pair.far.mount).ok()?;
    let theirs = pair.write_theirs("theirs", 100_000)?;
    pair.other.kill()?;
    let flushed = flush(&pair.far.mount).run()?;
    ensure!(flushed.code != 0 && flushed.err.contains("such as /theirs"), "{flushed:?}");
    let kept = |pair: &Pair| command(&pair.far.mount, "zone backup --kept").ok();
    ensure!(kept(&pair)?.contains("later backups lack content"), "{}", kept(&pair)?);
    pair.other.start()?;
    wait_until("a complete backup", TIMEOUT, || Ok(flush(&pair.far.mount).run()?.code == 0))?;
    ensure!(kept(&pair)?.contains("no backups of zones are kept"), "{}", kept(&pair)?);
    pair.other.kill()?;
    pair.restore()?;
    pair.far.expect("project/theirs", &theirs)
}

fn damaged_copies(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    let here = project(&pair.far.mount);
    share(&pair.far.mount, &pair.other, &[])?;
    let diary = pair.far.file("diary", 1000)?;
    // The first three share one copy.
    let before = pair.write_theirs("before", 1001)?;
    let flipped = pair.write_theirs("flipped", 400_000)?;
    let after = pair.write_theirs("after", 1002)?;
    flush(&pair.far.mount).ok()?;
    pair.write_theirs("missing", 1003)?;
    flush(&pair.far.mount).ok()?;
    let blobs = pair.far.server.blobs("volume")?;
    pair.far.file("project/own", 1004)?;
    flush(&pair.far.mount).ok()?;
    pair.other.kill()?;
    let copies = pair.copies()?;
    let [first, second] = copies.as_slice() else { fail!("expected two copies: {copies:?}") };
    flip(first, 200_000)?;
    fs::remove_file(second)?;
    for own in pair.far.server.blobs("volume")?.iter().filter(|blob| !blobs.contains(blob)) {
        fs::remove_file(own)?;
    }

    // The second restore is from the backup that the first has made.
    for _ in 0..2 {
        let said = pair.restore()?;
        ensure!(said.ends_with("error:\n  /project/flipped\n  /project/missing\n  /project/own\n"), "{said}");
        pair.far.expect("diary", &diary)?;
        pair.far.expect("project/before", &before)?;
        pair.far.expect("project/after", &after)?;
        for name in ["flipped", "missing", "own"] {
            is_unreadable(&here.join(name))?;
        }
    }
    let mut start = [0; 4096];
    fs::File::open(here.join("flipped"))?.read_exact(&mut start)?;
    ensure!(flipped.starts_with(&start), "the intact part of a damaged file has changed");
    let status = command(&pair.far.mount, "status .").run()?;
    ensure!(status.code != 0 && status.out.contains("such as /project/flipped"), "{status:?}");
    Tool::shell("rm flipped missing; echo again > own").within(&here).ok()?;
    wait_until("the volume is healthy", TIMEOUT, || Ok(command(&pair.far.mount, "status .").run()?.code == 0))
}

fn scrubbed(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    share(&pair.far.mount, &pair.other, &[])?;
    let flipped = pair.write_theirs("flipped", 400_000)?;
    flush(&pair.far.mount).ok()?;
    let missing = pair.write_theirs("missing", 1000)?;
    flush(&pair.far.mount).ok()?;
    command(&pair.far.mount, "scrub .").ok()?;
    let copies = pair.copies()?;
    let [first, second] = copies.as_slice() else { fail!("expected two copies: {copies:?}") };
    flip(first, 50_000)?;
    fs::remove_file(second)?;
    let found = command(&pair.far.mount, "scrub .").run()?;
    ensure!(found.code == 1 && found.out.matches("made again, and is complete").count() == 2, "{found:?}");
    command(&pair.far.mount, "scrub .").ok()?;
    pair.other.kill()?;
    pair.restore()?;
    pair.far.expect("project/flipped", &flipped)?;
    pair.far.expect("project/missing", &missing)
}

fn upgraded(lab: &Lab) -> Check {
    const VERSION: &str = "NEXUS_COMMAND_VERSION";
    let mut pair = Pair::new(lab)?;
    // The writer keeps running, because a restart would compact its blob, which needs a new copy anyway.
    pair.far.mount.stop()?;
    pair.far.mount = pair.far.mount.with_variable(VERSION, "15");
    pair.far.mount.start()?;
    share(&pair.far.mount, &pair.other, &["--replicas", "1"])?;
    let theirs = pair.write_theirs("theirs", 100_000)?;
    flush(&pair.far.mount).ok()?;
    let doubtful = pair.copies()?;
    flush(&pair.far.mount).ok()?;
    ensure!(!doubtful.is_empty() && pair.copies()? == doubtful, "the copies were made again before the upgrade");
    pair.far.mount.kill()?;
    pair.far.mount.remove_variable(VERSION);
    pair.far.mount.start()?;
    wait_until("the copies are replaced", TIMEOUT, || {
        flush(&pair.far.mount).ok()?;
        Ok(pair.copies()?.iter().all(|copy| !doubtful.contains(copy)))
    })?;
    let good = pair.copies()?;
    pair.far.mount.kill()?;
    pair.far.mount.start()?;
    flush(&pair.far.mount).ok()?;
    ensure!(pair.copies()? == good, "the copies were made a third time");
    pair.other.kill()?;
    pair.restore()?;
    pair.far.expect("project/theirs", &theirs)
}

fn abandoned(lab: &Lab) -> Check {
    let pair = Pair::new(lab)?;
    share(&pair.far.mount, &pair.other, &[])?;
    let warns = |words: Option<&str>| {
        wait_until(&format!("the other member's warning is {words:?}"), TIMEOUT, || {
            let said = command(&pair.other, "status .").run()?.out;
            let warning = said.lines().find(|line| line.contains("nobody backs up zone project"));
            Ok(words.map_or(warning.is_none(), |words| warning.is_some_and(|line| line.contains(words))))
        })
    };
    warns(None)?;
    command(&pair.far.mount, "zone backup project --no").ok()?;
    warns(Some("has stopped"))?;
    command(&pair.far.mount, "zone backup project").ok()?;
    warns(None)?;
    fs::create_dir(project(&pair.other).join("inner"))?;
    let warning = "nobody backs up zone inner any more: its files have left the backups of zone project";
    let shared = command(&pair.other, "share project/inner").run()?;
    ensure!(shared.code == 0 && shared.err.contains(warning), "{shared:?}");
    ensure!(command(&pair.other, "status .").run()?.out.contains(warning), "status does not warn");
    command(&pair.other, "zone backup inner --no").ok()?;
    ensure!(!command(&pair.other, "status .").run()?.out.contains(warning), "the warning stays");
    command(&pair.far.mount, "zone leave project").ok()?;
    warns(Some("is no longer a member"))?;
    command(&pair.other, "status .").ok()?;
    command(&pair.other, "zone backup project --no").ok()?;
    warns(None)
}

fn destroyed(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    let here = project(&pair.far.mount);
    share(&pair.far.mount, &pair.other, &[])?;
    pair.far.file("project/own", 300_000)?;
    flush(&pair.far.mount).ok()?;
    pair.write_theirs("theirs", 200_000)?;
    flush(&pair.far.mount).ok()?;
    let expected = tree::read(&here)?;
    let said = command(&pair.far.mount, "zone destroy project --yes").ok()?;
    ensure!(said.contains("is kept for 7 days, until"), "{said}");
    let collect = |pair: &Pair| -> Check {
        command(&pair.far.mount, "gc .").ok()?;
        flush(&pair.far.mount).ok()?;
        command(&pair.far.mount, "gc .").ok().map(drop)
    };
    let comes_back = |pair: &Pair| -> Check {
        collect(pair)?;
        command(&pair.far.mount, "scrub .").ok()?;
        command(&pair.far.mount, "zone restore project back --from-backup").ok()?;
        collect(pair)?;
        is_as(&expected, &pair.far.mount.point().join("back"))?;
        command(&pair.far.mount, "zone backup project --no").ok()?;
        command(&pair.far.mount, "zone destroy project --yes").ok().map(drop)
    };
    comes_back(&pair)?;
    collect(&pair)?;
    let said = pair.restore()?;
    ensure!(said.contains("the last backup of the destroyed zone project is kept"), "{said}");
    comes_back(&pair)?;

    command(&pair.far.mount, "zone backup project --forget").ok()?;
    wait_until("the store is empty", TIMEOUT, || {
        collect(&pair)?;
        Ok(pair.copies()?.is_empty() && pair.far.server.blobs("volume")?.is_empty())
    })?;
    let refused = command(&pair.far.mount, "zone restore project back --from-backup").run()?;
    ensure!(refused.code != 0 && refused.err.contains("keeps no backup"), "{refused:?}");
    Ok(())
}

fn destroyed_and_damaged(lab: &Lab) -> Check {
    let mut pair = Pair::new(lab)?;
    share(&pair.far.mount, &pair.other, &[])?;
    let diary = pair.far.file("diary", 1000)?;
    flush(&pair.far.mount).ok()?;
    for backup in pair.far.server.backups("volume")? {
        flip(&backup, 40)?;
    }
    command(&pair.far.mount, "zone destroy project --yes").ok()?;
    flush(&pair.far.mount).ok()?;
    let status = command(&pair.far.mount, "status .").run()?;
    ensure!(status.out.contains("the kept backup of zone project was damaged"), "{status:?}");
    pair.restore()?;
    pair.far.expect("diary", &diary)
}

/// With the least memory, a zone's memtable has 512 KiB. The records of these files fill several, and several batches of an
/// import and of a restore.
fn large(lab: &Lab) -> Check {
    const MEMORY: [&str; 2] = ["--memory", "32M"];
    let mut pair = Pair::with(lab, &MEMORY)?;
    let theirs = project(&pair.other);
    for number in 0..1500 {
        let dir = theirs.join((number % 20).to_string());
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(number.to_string()), format!("file {number}"))?;
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(dir.join(number.to_string()), "user.large", &[number as u8; 3000], flags)?;
    }
    let expected = tree::read(&theirs)?;
    share(&pair.other, &pair.far.mount, &["--replicas", "1"])?;
    command(&pair.far.mount, "zone backup project").ok()?;
    flush(&pair.far.mount).ok()?;
    pair.other.kill()?;
    // The restore has the default memory, and the mount after it the least.
    let said = pair.restore()?;
    ensure!(!said.contains("not in the store"), "{said}");
    is_as(&expected, &project(&pair.far.mount))?;
    // This restore of the zone runs in the daemon.
    flush(&pair.far.mount).ok()?;
    command(&pair.far.mount, "zone destroy project --yes").ok()?;
    command(&pair.far.mount, "zone restore project back --from-backup").ok()?;
    is_as(&expected, &pair.far.mount.point().join("back"))?;
    pair.far.mount.kill()?;
    pair.far.mount.fsck()
}
