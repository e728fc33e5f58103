//! Zones in a volume's backups, with a second member that has no store.

use std::fs;
use std::path::{Path, PathBuf};

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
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
        let far = RemoteVolume::with(lab, "store", &["--listen", &ports::address()?, "--store-backup", "1h"])?;
        let scratch = Scratch::new(&lab.scratch, "member")?;
        let mut other =
            lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&["--listen", &ports::address()?]);
        other.start()?;
        Ok(Pair { far, other, _scratch: scratch })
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
    pair.other.kill()?;
    pair.restore()?;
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
    ensure!(flushed.code != 0 && flushed.err.contains("zone project is left out for now"), "{flushed:?}");

    let status = pair.far.mount.program().arg("status").arg(pair.far.mount.point()).run()?;
    ensure!(status.out.contains("zone project is left out for now"), "{status:?}");
    pair.far.mount.program().arg("gc").arg(pair.far.mount.point()).run()?;

    let said = pair.restore()?;
    ensure!(said.contains("s older than that"), "{said}");
    ensure!(
        fs::read(pair.far.mount.point().join("outside"))? == b"backed up",
        "the rest of the volume was held back too"
    );
    is_as(&expected, &here)?;
    Ok(())
}
