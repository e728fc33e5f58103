//! Zones in a volume's backups, with a second member that has no store.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::cluster::Node;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

const FILL: &str = "mkdir -p $0/sub && cd $0 && echo text > small && head -c 9000000 /dev/urandom > large && \
                    ln -s sub link && ln small sub/hard && setfattr -n user.x -v y small && truncate -s 5M sparse";

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let cases = [
        Case::new("a shared zone is restored with what other members wrote", shared),
        Case::new("a joined zone is backed up on request", joined),
        Case::new("a zone keeps its last backup while a member's content is out of reach", out_of_reach).idle(),
        Case::new("content that was out of reach is backed up when it is back", back_in_reach),
        Case::new("damaged and missing content costs a restore only its own files", damaged_copies),
        Case::new("scrub finds a damaged or missing copy, which is made again", scrubbed),
        Case::new("a zone that nobody backs up any more is a warning", abandoned),
        Case::new("a zone's last backup outlives its destruction", destroyed),
        Case::new("a damaged last backup of a zone is reported, and no later one builds on it", destroyed_and_damaged),
        Case::new("a zone that is larger than its memtables is restored whole", large),
    ];
    cases.map(Case::heavy).into()
}

/// Starts a volume with a store, and a node without one. Both get the further `arguments`.
fn start(lab: &Lab, arguments: &[&str]) -> Check<(RemoteVolume, Node)> {
    let address = ports::address()?;
    let far = RemoteVolume::with(lab, "store", &[&["--listen", &address, "--store-backup", "1h"], arguments].concat())?;
    Ok((far, Node::customised(lab, "member", |mount| mount.with_arguments(arguments))?))
}

/// The objects with copies of the other member's content, and with kept backups.
fn copies(far: &RemoteVolume) -> Check<Vec<PathBuf>> {
    let mut objects = far.server.backups("volume")?;
    objects.retain(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"0000008")));
    Ok(objects)
}

/// Has the other member write a file in the zone, and returns its content once the zone has committed it.
fn write_theirs(far: &RemoteVolume, other: &Node, name: &str, bytes: usize) -> Check<Vec<u8>> {
    let content = Random::new(bytes as u64).bytes(bytes);
    fs::write(project(&other.mount).join(name), &content)?;
    let here = project(&far.mount).join(name);
    wait_until("the file to arrive", TIMEOUT, || Ok(fs::metadata(&here).is_ok_and(|it| it.len() == bytes as u64)))?;
    Ok(content)
}

/// The size of the backups and of the copies that they need.
fn backup_bytes(far: &RemoteVolume) -> Check<u64> {
    far.server.backups("volume")?.iter().map(|object| Ok(fs::metadata(object)?.len())).sum()
}

/// Loses the volume with the store, restores it, and mounts it. Returns what `restore` has said.
fn restore(far: &mut RemoteVolume) -> Check<String> {
    far.lose()?;
    let said = far.restore(&[])?;
    far.mount.fsck()?;
    far.mount.start().map(|()| said)
}

fn project(mount: &Mount) -> PathBuf {
    mount.point().join("project")
}

fn share(from: &Mount, to: &Mount, flags: &[&str]) -> Check {
    fs::create_dir_all(project(from))?;
    let invitation = from.share(project(from)).args(flags).ok()?;
    to.join(&invitation, project(to)).ok().map(drop)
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
    let (mut far, mut other) = start(lab, &[])?;
    let here = project(&far.mount);
    fill(&here.join("before"))?;
    share(&far.mount, &other.mount, &[])?;
    fill(&here.join("inner"))?;
    far.mount.share(here.join("inner")).ok()?;
    far.mount.program().args(["quota", "set"]).arg(&here).args(["--size", "1G"]).ok()?;
    fill(&project(&other.mount).join("theirs"))?;
    flush(&far.mount).ok()?;
    // The second backup is an incremental one.
    Tool::shell("echo more >> theirs/small; rm before/large; mv theirs/large moved")
        .within(project(&other.mount))
        .ok()?;
    fs::write(here.join("mine"), "new")?;
    flush(&far.mount).ok()?;
    let expected = tree::read(&here)?;
    other.mount.kill()?;

    let said = restore(&mut far)?;
    ensure!(said.contains("zone project is a new zone") && said.contains("zone inner is a new zone"), "{said}");
    is_as(&expected, &here)?;
    let quotas = far.mount.program().args(["quota", "ls", "--mount"]).arg(far.mount.point()).ok()?;
    ensure!(quotas.contains("project"), "{quotas}");

    // The new zone works alone, takes members, and is backed up in its turn.
    fs::write(here.join("after"), "restored")?;
    let mut third = Node::new(lab, "third")?;
    let invitation = far.mount.program().args(["zone", "invite"]).arg(&here).ok()?;
    third.mount.join(&invitation, project(&third.mount)).ok()?;
    ensure!(
        fs::read(project(&third.mount).join("moved"))? == fs::read(here.join("moved"))?,
        "the new member reads other bytes"
    );
    flush(&far.mount).ok()?;
    let expected = tree::read(&here)?;
    third.mount.kill()?;
    restore(&mut far)?;
    is_as(&expected, &here)?;
    far.mount.kill()?;
    far.mount.fsck()
}

fn joined(lab: &Lab) -> Check {
    let (mut far, mut other) = start(lab, &[])?;
    let here = project(&far.mount);
    fill(&project(&other.mount))?;
    share(&other.mount, &far.mount, &[])?;
    let status = |far: &RemoteVolume| far.mount.program().arg("status").arg(far.mount.point()).run().map(|it| it.out);
    ensure!(status(&far)?.contains("without zone project"), "status does not say that the zone is left out");
    let refused = other.mount.program().args(["zone", "backup"]).arg(project(&other.mount)).run()?;
    ensure!(refused.code != 0 && refused.err.contains("makes no backups"), "{refused:?}");

    command(&far.mount, "store set default --keep-backups 0 --mount .").ok()?;
    flush(&far.mount).ok()?;
    let without = backup_bytes(&far)?;
    let choose = |far: &RemoteVolume, flags: &[&str]| {
        far.mount.program().args(["zone", "backup"]).arg(&here).args(flags).ok()?;
        flush(&far.mount).ok()
    };
    choose(&far, &[])?;
    ensure!(!status(&far)?.contains("without zone"), "status still says that the zone is left out");
    ensure!(backup_bytes(&far)? > without + 9_000_000, "the other member's content is not in the store");
    choose(&far, &["--no"])?;
    ensure!(backup_bytes(&far)? < without + 1_000_000, "the copies have stayed in the store");
    choose(&far, &[])?;

    let expected = tree::read(&here)?;
    far.mount.program().args(["branch", "create"]).arg(&here).arg("work").ok()?;
    flush(&far.mount).ok()?;
    other.mount.kill()?;
    let said = restore(&mut far)?;
    ensure!(said.contains("branch work cannot be opened") && said.contains("schedules"), "{said}");
    is_as(&expected, &here)?;

    choose(&far, &["--no"])?;
    let said = restore(&mut far)?;
    ensure!(said.contains("zone project at /project are not restored"), "{said}");
    // The store has blobs of the first restore that no file uses, whose ids must not be given out again.
    fs::write(far.mount.point().join("later"), "new")?;
    flush(&far.mount).ok().map(drop)
}

fn out_of_reach(lab: &Lab) -> Check {
    let (mut far, mut other) = start(lab, &[])?;
    let here = project(&far.mount);
    fill(&here)?;
    share(&far.mount, &other.mount, &["--replicas", "1"])?;
    flush(&far.mount).ok()?;
    let expected = tree::read(&here)?;
    Tool::shell("rm large; echo out of reach > small").within(project(&other.mount)).ok()?;
    wait_until("the change to arrive", TIMEOUT, || Ok(fs::metadata(here.join("small"))?.len() == 13))?;
    other.mount.kill()?;
    // After a crash, the next backup would be a full one, which replaces all others.
    far.mount.kill()?;
    far.mount.start()?;
    fs::write(far.mount.point().join("outside"), "backed up")?;
    let flushed = flush(&far.mount).run()?;
    let lacking = "the backup of zone project lacks 13 B that other members wrote, such as /small";
    ensure!(flushed.code != 0 && flushed.err.contains(lacking), "{flushed:?}");

    let status = far.mount.program().arg("status").arg(far.mount.point()).run()?;
    ensure!(status.out.contains(lacking), "{status:?}");
    far.mount.program().arg("gc").arg(far.mount.point()).run()?;

    let said = restore(&mut far)?;
    ensure!(said.contains("  /project/small") && said.contains("--from-backup"), "{said}");
    ensure!(fs::read(far.mount.point().join("outside"))? == b"backed up", "the rest of the volume was held back too");
    ensure!(!here.join("large").exists(), "the rest of the zone was held back too");
    is_unreadable(&here.join("small"))?;
    command(&far.mount, "zone restore project complete --from-backup").ok()?;
    is_as(&expected, &far.mount.point().join("complete"))
}

fn back_in_reach(lab: &Lab) -> Check {
    let (mut far, mut other) = start(lab, &[])?;
    share(&far.mount, &other.mount, &["--replicas", "1"])?;
    flush(&far.mount).ok()?;
    let theirs = write_theirs(&far, &other, "theirs", 100_000)?;
    other.mount.kill()?;
    let flushed = flush(&far.mount).run()?;
    ensure!(flushed.code != 0 && flushed.err.contains("such as /theirs"), "{flushed:?}");
    let kept = |far: &RemoteVolume| command(&far.mount, "zone backup --kept").ok();
    ensure!(kept(&far)?.contains("later backups lack content"), "{}", kept(&far)?);
    other.mount.start()?;
    wait_until("a complete backup", TIMEOUT, || Ok(flush(&far.mount).run()?.code == 0))?;
    ensure!(kept(&far)?.contains("no backups of zones are kept"), "{}", kept(&far)?);
    other.mount.kill()?;
    restore(&mut far)?;
    far.expect("project/theirs", &theirs)
}

fn damaged_copies(lab: &Lab) -> Check {
    let (mut far, mut other) = start(lab, &[])?;
    let here = project(&far.mount);
    share(&far.mount, &other.mount, &[])?;
    let diary = far.file("diary", 1000)?;
    // The first three share one copy.
    let before = write_theirs(&far, &other, "before", 1001)?;
    let flipped = write_theirs(&far, &other, "flipped", 400_000)?;
    let after = write_theirs(&far, &other, "after", 1002)?;
    flush(&far.mount).ok()?;
    write_theirs(&far, &other, "missing", 1003)?;
    flush(&far.mount).ok()?;
    let blobs = far.server.blobs("volume")?;
    far.file("project/own", 1004)?;
    flush(&far.mount).ok()?;
    other.mount.kill()?;
    let copies = copies(&far)?;
    let [first, second] = copies.as_slice() else { fail!("expected two copies: {copies:?}") };
    flip(first, 200_000)?;
    fs::remove_file(second)?;
    for own in far.server.blobs("volume")?.iter().filter(|blob| !blobs.contains(blob)) {
        fs::remove_file(own)?;
    }

    // The second restore is from the backup that the first has made.
    for _ in 0..2 {
        let said = restore(&mut far)?;
        ensure!(said.ends_with("error:\n  /project/flipped\n  /project/missing\n  /project/own\n"), "{said}");
        far.expect("diary", &diary)?;
        far.expect("project/before", &before)?;
        far.expect("project/after", &after)?;
        for name in ["flipped", "missing", "own"] {
            is_unreadable(&here.join(name))?;
        }
    }
    let mut start = [0; 4096];
    fs::File::open(here.join("flipped"))?.read_exact(&mut start)?;
    ensure!(flipped.starts_with(&start), "the intact part of a damaged file has changed");
    let status = command(&far.mount, "status .").run()?;
    ensure!(status.code != 0 && status.out.contains("such as /project/flipped"), "{status:?}");
    Tool::shell("rm flipped missing; echo again > own").within(&here).ok()?;
    wait_until("the volume is healthy", TIMEOUT, || Ok(command(&far.mount, "status .").run()?.code == 0))
}

fn scrubbed(lab: &Lab) -> Check {
    let (mut far, mut other) = start(lab, &[])?;
    share(&far.mount, &other.mount, &[])?;
    let flipped = write_theirs(&far, &other, "flipped", 400_000)?;
    flush(&far.mount).ok()?;
    let missing = write_theirs(&far, &other, "missing", 1000)?;
    flush(&far.mount).ok()?;
    command(&far.mount, "scrub .").ok()?;
    let copies = copies(&far)?;
    let [first, second] = copies.as_slice() else { fail!("expected two copies: {copies:?}") };
    flip(first, 50_000)?;
    fs::remove_file(second)?;
    let found = command(&far.mount, "scrub .").run()?;
    ensure!(found.code == 1 && found.out.matches("made again, and is complete").count() == 2, "{found:?}");
    let earlier = command(&far.mount, "scrub .").run()?;
    ensure!(earlier.code == 1 && earlier.out.contains("may lack content"), "{earlier:?}");
    for line in ["store set default --keep-backups 0 --mount .", "gc .", "scrub ."] {
        command(&far.mount, line).ok()?;
    }
    other.mount.kill()?;
    restore(&mut far)?;
    far.expect("project/flipped", &flipped)?;
    far.expect("project/missing", &missing)
}

fn abandoned(lab: &Lab) -> Check {
    let (far, other) = start(lab, &[])?;
    share(&far.mount, &other.mount, &[])?;
    let warns = |words: Option<&str>| {
        wait_until(&format!("the other member's warning is {words:?}"), TIMEOUT, || {
            let said = command(&other.mount, "status .").run()?.out;
            let warning = said.lines().find(|line| line.contains("nobody backs up zone project"));
            Ok(words.map_or(warning.is_none(), |words| warning.is_some_and(|line| line.contains(words))))
        })
    };
    warns(None)?;
    command(&far.mount, "zone backup project --no").ok()?;
    warns(Some("has stopped"))?;
    command(&far.mount, "zone backup project").ok()?;
    warns(None)?;
    fs::create_dir(project(&other.mount).join("inner"))?;
    let warning = "nobody backs up zone inner any more: its files have left the backups of zone project";
    let shared = command(&other.mount, "share project/inner").run()?;
    ensure!(shared.code == 0 && shared.err.contains(warning), "{shared:?}");
    ensure!(command(&other.mount, "status .").run()?.out.contains(warning), "status does not warn");
    command(&other.mount, "zone backup inner --no").ok()?;
    ensure!(!command(&other.mount, "status .").run()?.out.contains(warning), "the warning stays");
    command(&far.mount, "zone leave project").ok()?;
    warns(Some("is no longer a member"))?;
    command(&other.mount, "status .").ok()?;
    command(&other.mount, "zone backup project --no").ok()?;
    warns(None)
}

fn destroyed(lab: &Lab) -> Check {
    let (mut far, other) = start(lab, &[])?;
    let here = project(&far.mount);
    share(&far.mount, &other.mount, &[])?;
    far.file("project/own", 300_000)?;
    flush(&far.mount).ok()?;
    write_theirs(&far, &other, "theirs", 200_000)?;
    flush(&far.mount).ok()?;
    let expected = tree::read(&here)?;
    let said = command(&far.mount, "zone destroy project --yes").ok()?;
    ensure!(said.contains("is kept for 7 days, until"), "{said}");
    let collect = |far: &RemoteVolume| -> Check {
        command(&far.mount, "gc .").ok()?;
        flush(&far.mount).ok()?;
        command(&far.mount, "gc .").ok().map(drop)
    };
    let comes_back = |far: &RemoteVolume| -> Check {
        collect(far)?;
        command(&far.mount, "scrub .").ok()?;
        command(&far.mount, "zone restore project back --from-backup").ok()?;
        collect(far)?;
        is_as(&expected, &far.mount.point().join("back"))?;
        command(&far.mount, "zone backup project --no").ok()?;
        command(&far.mount, "zone destroy project --yes").ok().map(drop)
    };
    comes_back(&far)?;
    collect(&far)?;
    let said = restore(&mut far)?;
    ensure!(said.contains("the last backup of the destroyed zone project is kept"), "{said}");
    command(&far.mount, "gc . --end-takeover").ok()?;
    comes_back(&far)?;

    command(&far.mount, "zone backup project --forget").ok()?;
    wait_until("the store is empty", TIMEOUT, || {
        collect(&far)?;
        Ok(copies(&far)?.is_empty() && far.server.blobs("volume")?.is_empty())
    })?;
    let refused = command(&far.mount, "zone restore project back --from-backup").run()?;
    ensure!(refused.code != 0 && refused.err.contains("keeps no backup"), "{refused:?}");
    Ok(())
}

fn destroyed_and_damaged(lab: &Lab) -> Check {
    let (mut far, other) = start(lab, &[])?;
    share(&far.mount, &other.mount, &[])?;
    let diary = far.file("diary", 1000)?;
    flush(&far.mount).ok()?;
    for backup in far.server.backups("volume")? {
        flip(&backup, 40)?;
    }
    command(&far.mount, "zone destroy project --yes").ok()?;
    flush(&far.mount).ok()?;
    let status = command(&far.mount, "status .").run()?;
    ensure!(status.out.contains("the kept backup of zone project was damaged"), "{status:?}");
    restore(&mut far)?;
    far.expect("diary", &diary)
}

/// With the least memory, a zone's memtable has 512 KiB. The records of these files fill several, and several batches of an
/// import and of a restore.
fn large(lab: &Lab) -> Check {
    const MEMORY: [&str; 2] = ["--memory", "32M"];
    let (mut far, mut other) = start(lab, &MEMORY)?;
    let theirs = project(&other.mount);
    for number in 0..1500 {
        let dir = theirs.join((number % 20).to_string());
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(number.to_string()), format!("file {number}"))?;
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(dir.join(number.to_string()), "user.large", &[number as u8; 3000], flags)?;
    }
    let expected = tree::read(&theirs)?;
    share(&other.mount, &far.mount, &["--replicas", "1"])?;
    command(&far.mount, "zone backup project").ok()?;
    flush(&far.mount).ok()?;
    other.mount.kill()?;
    // The restore has the default memory, and the mount after it the least.
    let said = restore(&mut far)?;
    ensure!(!said.contains("not in the store"), "{said}");
    is_as(&expected, &project(&far.mount))?;
    // This restore of the zone runs in the daemon.
    flush(&far.mount).ok()?;
    command(&far.mount, "zone destroy project --yes").ok()?;
    command(&far.mount, "zone restore project back --from-backup").ok()?;
    is_as(&expected, &far.mount.point().join("back"))?;
    far.mount.kill()?;
    far.mount.fsck()
}
