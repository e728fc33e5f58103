//! A backup that is called complete restores (I27), and damage deletes nothing (I28).

use std::fs;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use super::fixture::{BackedUp, Kind, Site};
use crate::store::TIMEOUT;

pub fn lost_backup(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Directory)?;
    let owner = files.owner()?;
    // A backup builds on the one before only while all the changes are smaller than a full one.
    Tool::shell("mkdir many; cd many; touch $(seq 300)").within(&owner.zone).ok()?;
    let first = files.replace_files("first")?;
    let second = files.replace_files("second")?;
    let third = files.replace_files("third")?;
    let Some(number) = files.listed(&second, "number")?.as_u64() else { fail!("the backup has no number") };
    let object = files.scratch.path().join(format!("store/blobs/{number:016x}"));
    let away = files.scratch.path().join("away");
    fs::rename(&object, &away)?;
    ensure!(files.listed(&third, "state")? == "damaged", "it is listed as whole: {:?}", files.list()?);
    if kind == Kind::ZoneWithStore {
        let listed = owner.command(&format!("zone restore {} --list", files.location)).run()?;
        ensure!(listed.code == 0 && listed.err.contains("is not complete: damaged"), "{listed:?}");
    }
    ensure!(files.listed(&first, "state")? == "complete", "an earlier one is affected: {:?}", files.list()?);

    // Nothing has changed, so only the check can replace a chain that is broken.
    files.verify(&files.back_up(owner)?)?;
    owner.ok("fsck .")?;
    let status = owner.command("status .").run()?;
    ensure!(status.code == 0 && status.out.contains("cannot be restored"), "{status:?}");
    owner.command("scrub .").run()?;
    owner.ok("gc .")?;

    fs::rename(&away, &object)?;
    owner.ok("scrub .")?;
    ensure!(!owner.ok("status .")?.contains("cannot be restored"), "the warning stays although the object is back");
    [first, second, third].iter().try_for_each(|state| files.verify(state))
}

pub fn rotten_content(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Directory)?;
    let owner = files.owner()?;
    owner.ok("flush --mount .")?;
    fs::write(owner.path("old"), "only in a backup".repeat(10_000))?;
    let old = files.back_up(owner)?;
    fs::remove_file(owner.path("old"))?;
    files.back_up(owner)?;
    let replace = |from: &str, to: &str| {
        let script = format!("LC_ALL=C sed -i 's/{from}/{to}/g' $(grep -rl '{from}' store/blobs)");
        Tool::shell(&script).within(files.scratch.path()).ok()
    };
    wait_until("the content is retired", TIMEOUT, || {
        owner.ok("gc .")?;
        owner.ok("scrub .")?;
        replace("only in a backup", "only in a bAckup")?;
        let scrubbed = owner.command("scrub .").run()?;
        let is_retired = scrubbed.code == 1 && scrubbed.out.contains("may lack content");
        if !is_retired {
            replace("only in a bAckup", "only in a backup")?;
        }
        Ok(is_retired)
    })?;
    let newest = files.back_up(owner)?;
    ensure!(files.listed(&old, "state")? == "may_lack_content", "other machines are not told: {:?}", files.list()?);
    ensure!(files.listed(&newest, "state")? == "complete", "the newest is affected: {:?}", files.list()?);

    replace("only in a bAckup", "only in a backup")?;
    owner.ok("scrub .")?;
    files.back_up(owner)?;
    ensure!(files.listed(&old, "state")? == "complete", "it stays marked: {:?}", files.list()?);
    files.verify(&old)?;

    replace("only in a backup", "only in a bAckup")?;
    owner.command("scrub .").run()?;
    let other = files.restore(&files.back_up(owner)?)?;
    files.back_up(&other)?;
    ensure!(files.listed(&old, "state")? == "may_lack_content", "a takeover forgets it: {:?}", files.list()?);
    Ok(())
}

pub fn idle_takeover(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Directory)?;
    let _other = files.restore(&files.replace_files("first")?)?;
    let owner = files.owner()?;
    ensure!(owner.command("flush --mount .").run()?.code == 1, "flush succeeds without the store");
    let status = owner.command("status .").run()?;
    ensure!(status.code == 1 && status.out.contains("claim"), "{status:?}");
    Ok(())
}
