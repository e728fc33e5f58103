//! What every kind of backup promises. With `--full`, each case runs on all of them.

mod damage;
mod fixture;
mod history;
mod remount;

use std::fs;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;
use rustix::process::Signal;

use self::fixture::{BackedUp, Kind, Site, write_files};
use super::{RemoteVolume, TIMEOUT};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (kind, of) in [
        (Kind::Volume, "a volume"),
        (Kind::LocalVolume, "a volume that began locally"),
        (Kind::ZoneInVolume, "a zone in a volume"),
        (Kind::ZoneWithStore, "a zone with a store"),
    ] {
        // A volume and a zone with a store have code of their own for backups. The other two kinds use the volume's.
        let is_variant = matches!(kind, Kind::LocalVolume | Kind::ZoneInVolume);
        let is_zone = matches!(kind, Kind::ZoneInVolume | Kind::ZoneWithStore);
        let on_every_kind = |name, body: fn(&Lab, Kind) -> Check| {
            Case::new(format!("backups: {name}, of {of}"), move |lab| body(lab, kind)).heavy_if(is_zone)
        };
        let case = |name, body| on_every_kind(name, body).long_if(is_variant);
        cases.extend([
            on_every_kind("earlier ones survive a crash, and mounting them changes nothing", earlier)
                .proves(Invariant(27)),
            case("one that expires while it is mounted says so", expiry),
            case("a takeover is taken back, and both sides keep their files", takeover).proves(Invariant(27)),
            case("an idle owner notices a takeover", damage::idle_takeover),
            case("restoring a copy leaves the original alone", copy),
            case("a wrong clock neither misdates nor expires them", wrong_clock),
            case("SIGTERM makes a last one", sigterm),
            case("content that only earlier ones need is missed", lost_object),
            case("a lost one costs no other, and works again when it is back", damage::lost_backup),
            case("damage in content that only earlier ones need is found", damage::rotten_content),
            case("tiers are saved, and the versions of a file are listed", history::versions),
        ]);
    }
    cases.push(Case::new("backups: turning them off respects a set time", turned_off));
    cases.push(Case::new("backups: a person in another volume cannot drop them by mistake", gc_elsewhere));
    cases.extend(remount::cases());
    cases.extend(history::commit_cases());
    for (kind, of) in [(Kind::Volume, "a volume"), (Kind::ZoneWithStore, "a zone with a store")] {
        let name = format!("backups: the dead part of an object is accounted for, of {of}");
        cases.push(Case::new(name, move |lab| partly_dead(lab, kind)).heavy_if(kind == Kind::ZoneWithStore));
    }
    cases
}

fn gc_elsewhere(lab: &Lab) -> Check {
    let (default, other) = (RemoteVolume::new(lab, "default")?, RemoteVolume::new(lab, "other")?);
    for bytes in [1000, 2000] {
        default.file("file", bytes)?;
        default.flush(lab)?;
    }
    let gc = |tool: Tool| tool.env("NEXUS_DATA", default.mount.data()).within(other.mount.point()).ok();
    let typed = gc(Tool::python("import pty, sys; pty.spawn([sys.argv[1], 'gc'])").arg(&lab.binary))?;
    ensure!(typed.contains("would drop the earlier backups") && !typed.contains("freed"), "{typed}");
    let scripted = gc(Tool::new(&lab.binary).arg("gc"))?;
    ensure!(scripted.contains("dropped"), "{scripted}");
    default.finish()?;
    other.finish()
}

fn partly_dead(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Directory)?;
    let owner = files.owner()?;
    files.back_up(owner)?;
    fs::write(owner.path("file"), vec![1u8; 300 << 10])?;
    files.back_up(owner)?;
    // Too much stays for the background collector to compact it.
    fs::File::options().write(true).open(owner.path("file"))?.set_len(200 << 10)?;
    files.back_up(owner)?;
    for command in ["status .", "gc -n ."] {
        let said = owner.ok(command)?;
        ensure!(said.contains("100 KiB of old content"), "{command}: {said}");
    }
    if kind == Kind::Volume {
        let said = owner.ok("gc -n .")?;
        ensure!(said.lines().any(|line| line.contains("to compact") && line.contains("100 KiB")), "{said}");
        owner.ok(&files.keep_command("0"))?;
        let said = owner.ok("gc .")?;
        ensure!(said.contains("freed 100 KiB"), "{said}");
    }
    Ok(())
}

fn earlier(lab: &Lab, kind: Kind) -> Check {
    let mut files = BackedUp::new(lab, kind, Site::Directory)?;
    let first = files.replace_files("first")?;
    files.cluster.at_mut(0)?.mount.kill()?;
    files.cluster.at_mut(0)?.mount.start()?;
    let second = files.replace_files("second")?;
    for node in files.cluster.nodes.iter().rev() {
        node.ok("gc .")?;
    }
    files.cluster.nodes.iter_mut().try_for_each(|node| node.mount.kill())?;

    let store = files.scratch.path().join("store");
    let before = tree::read(&store)?;
    files.verify(&first)?;
    let mut view = files.view("")?;
    second.compare(&view.dir)?;
    let point = view.mount.point();
    view.mount.program().arg("status").arg(point).ok()?;
    view.mount.program().args(["du", "--cached"]).arg(&view.dir).ok()?;
    let warmed = view.mount.program().arg("warmup").arg(&view.dir).run()?;
    match kind {
        Kind::ZoneInVolume => ensure!(warmed.code == 1 && warmed.err.contains("copy those files"), "{warmed:?}"),
        _ => ensure!(warmed.code == 0, "{warmed:?}"),
    }
    for words in [&["gc"][..], &["flush"], &["mount", "-o", "remount,rw"]] {
        let refused = view.mount.program().args(words).arg(point).run()?;
        ensure!(refused.code == 1 && refused.err.contains("only shows a backup"), "{words:?}: {refused:?}");
    }
    let written = fs::write(view.dir.join("new"), "").map_err(|error| error.kind());
    ensure!(written == Err(std::io::ErrorKind::ReadOnlyFilesystem), "a write gives {written:?}");
    view.unmount()?;
    ensure!(fs::read_dir(view.mount.data())?.count() == 0, "the backup's metadata and cache stay on this disk");
    ensure!(tree::read(&store)? == before, "looking has changed the store");
    ensure!(files.view("--at @1000").is_err_and(|stop| stop.reason().contains("no backup from")), "too early a time");
    Ok(())
}

fn sigterm(lab: &Lab, kind: Kind) -> Check {
    let mut files = BackedUp::new(lab, kind, Site::Directory)?;
    files.replace_files("first")?;
    fs::write(files.owner()?.path("last"), "nine byte")?;
    let owner = &mut files.cluster.at_mut(0)?.mount;
    signal(owner.pid()?, Signal::TERM)?;
    owner.ended()?;
    let mut view = files.view("")?;
    let last = fs::read_to_string(view.dir.join("last"));
    ensure!(last.as_deref().ok() == Some("nine byte"), "the last backup has {last:?}");
    view.unmount()
}

fn lost_object(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Directory)?;
    let owner = files.owner()?;
    owner.ok("flush --mount .")?;
    fs::write(owner.path("old"), "only in a backup".repeat(10_000))?;
    files.back_up(owner)?;
    // A scrub would put the object back from the cache.
    owner.command("evict").arg(owner.path("old")).ok()?;
    fs::remove_file(owner.path("old"))?;
    wait_until("the content is retired", TIMEOUT, || {
        owner.ok("gc .")?;
        owner.ok("scrub .")?;
        let in_store = |script| Tool::shell(script).within(files.scratch.path()).ok();
        in_store("mkdir -p away; mv $(grep -rl 'only in a backup' store/blobs) away")?;
        let scrubbed = owner.command("scrub .").run()?;
        let is_missed = scrubbed.code == 1 && scrubbed.out.contains("may lack content");
        for command in ["fsck .", "status ."].into_iter().filter(|_| is_missed) {
            let said = owner.command(command).run()?;
            ensure!(said.out.contains("may lack content"), "{command}: {said:?}");
        }
        in_store("mv away/* store/blobs").map(|_| is_missed)
    })?;
    owner.ok("scrub .")?;
    ensure!(!owner.ok("status .")?.contains("may lack content"), "the warning stays although the object is back");
    Ok(())
}

fn turned_off(lab: &Lab) -> Check {
    let mut files = BackedUp::new(lab, Kind::LocalVolume, Site::Directory)?;
    let first = files.replace_files("first")?;
    let owner = &mut files.cluster.at_mut(0)?.mount;
    owner.stop()?;
    owner.add_arguments(&["--store-backup", "none"]);
    ensure!(owner.start().is_err_and(|stop| stop.reason().contains("--keep-backups 0s")), "it is not refused");
    files.verify(&first)?;
    let owner = &mut files.cluster.at_mut(0)?.mount;
    owner.add_arguments(&["--keep-backups", "0s"]);
    owner.start()?;
    owner.stop()
}

fn expiry(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Bucket)?;
    let first = files.replace_files("first")?;
    let mut view = files.view("")?;
    files.replace_files("second")?;
    files.owner()?.ok("gc .")?;
    files.owner()?.ok(&files.keep_command("1s"))?;
    let big = view.dir.join("first-0/big");
    wait_until("the content of the expired backup is deleted", TIMEOUT, || {
        files.owner()?.ok("gc .")?;
        Ok(view.mount.program().arg("fsck").arg(view.mount.point()).run()?.out.contains("first-0/big"))
    })?;
    ensure!(!files.times()?.contains(&first.time), "a backup without its objects is listed");
    ensure!(fs::read(big).is_err_and(|error| error.raw_os_error() == Some(5)), "reading it does not give EIO");
    let status = view.mount.program().arg("status").arg(view.mount.point()).run()?;
    ensure!(status.code == 1 && status.out.contains("has expired"), "{status:?}");
    view.unmount()?;
    files.verify(&files.back_up(files.owner()?)?)
}

fn takeover(lab: &Lab, kind: Kind) -> Check {
    let mut files = BackedUp::new(lab, kind, Site::Bucket)?;
    let first = files.replace_files("first")?;
    let second = files.replace_files("second")?;
    files.owner()?.refuses(files.claim_command(), "no restore has taken")?;
    Tool::shell("echo synced >synced; sync synced").within(&files.owner()?.zone).ok()?;

    let other = files.restore(&first)?;
    other.ok(&files.keep_command("0"))?;
    write_files(&other, "theirs", "*")?;
    let said = other.ok("gc .")?;
    ensure!(said.contains("--end-takeover"), "gc does not say what it keeps: {said}");
    let theirs = files.back_up(&other)?;
    files.verify(&second)?;

    let owner = files.cluster.at_mut(0)?;
    write_files(owner, "fenced", "none")?;
    owner.mount.kill()?;
    owner.mount.start()?;
    write_files(owner, "mounted-again", "none")?;
    ensure!(owner.command("flush --mount .").run()?.code == 1, "the fenced side reports a backup");
    let status = owner.command("status .").run()?;
    ensure!(status.code == 1 && status.out.contains("claim"), "{status:?}");

    let owner = files.owner()?;
    owner.ok(files.claim_command())?;
    owner.ok(&files.keep_command("0"))?;
    owner.ok("gc .")?;
    owner.ok("status .")?;
    ensure!(fs::read(owner.path("synced"))? == b"synced\n", "a synced file has changed");
    for state in [&files.back_up(owner)?, &theirs, &first] {
        files.verify(state)?;
    }

    write_files(&other, "late", "none")?;
    ensure!(other.command("flush --mount .").run()?.code == 1, "both sides can write to the store");
    owner.ok("gc . --end-takeover")?;
    ensure!(!files.times()?.contains(&theirs.time), "the other side's backup stays");
    other.refuses(files.claim_command(), "--force")?;
    files.verify(&files.replace_files("last")?)
}

fn copy(lab: &Lab, kind: Kind) -> Check {
    let mut files = BackedUp::new(lab, kind, Site::Directory)?;
    let first = files.replace_files("first")?;
    // The copy has lost its claim too.
    Tool::shell("cp -a store store-copy; rm store-copy/NEXUS").within(files.scratch.path()).ok()?;
    let original = files.location.clone();
    files.location += "-copy";
    let other = files.restore(&first)?;
    other.ok(&files.keep_command("0"))?;
    write_files(&other, "theirs", "*")?;
    other.ok("gc . --end-takeover")?;
    files.verify(&files.back_up(&other)?)?;
    files.location = original;
    files.verify(&files.replace_files("second")?)?;
    files.verify(&first)
}

/// The store is a directory, since S3 refuses requests with a wrong time.
fn wrong_clock(lab: &Lab, kind: Kind) -> Check {
    let mut files = BackedUp::new(lab, kind, Site::Directory)?;
    let now = || Tool::shell("date -u -d '1 minute' +%FT%T").ok();
    let mut states = vec![files.replace_files("first")?];
    for (name, offset) in [("ahead", "+5h"), ("behind", "-3m"), ("right", "+0")] {
        let owner = files.cluster.at_mut(0)?;
        owner.stop()?;
        owner.mount.set_variable("LD_PRELOAD", &super::faketime()?.replace("libfaketime", "libfaketimeMT"));
        owner.mount.set_variable("FAKETIME", offset);
        owner.mount.set_variable("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        owner.mount.start()?;
        owner.mount.remove_variable("LD_PRELOAD");
        let state = files.replace_files(name)?;
        let is_later = states.iter().all(|earlier| earlier.time < state.time);
        ensure!(is_later && state.time < now()?, "with the clock {name}, a backup has the time {}", state.time);
        states.push(state);
        files.owner()?.ok("gc .")?;
        let status = files.owner()?.command("status .").run()?.out;
        ensure!(status.contains("the store's: correct") == (name != "right"), "with the clock {name}: {status}");
    }
    states.iter().try_for_each(|state| files.verify(state))
}
