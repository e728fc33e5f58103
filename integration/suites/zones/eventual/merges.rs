//! What a merge does with the changes of both sides, and how users see and resolve conflicts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;

use serde_json::Value;

use super::fixture::{self, Member, refuses, start};
use crate::zones::TIMEOUT;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

const BASE: &str = "
    seq 30 >text.txt
    for name in mine.txt theirs.txt edited-online edited-offline deleted renamed; do echo base >$name; done
    mkdir a b && echo a >a/in-a && echo b >b/in-b";
const ONLINE: &str = "
    sed -i 's/^2$/online/' text.txt
    for name in mine.txt theirs.txt edited-online clash; do echo online >$name; done
    rm edited-offline
    mv renamed renamed-online
    mv a b/
    mkdir new && echo online >new/online";
const OFFLINE: &str = "
    echo offline >>text.txt
    for name in mine.txt theirs.txt edited-offline clash; do echo offline >$name; done
    rm edited-online deleted
    mv renamed renamed-offline
    mv b a/
    mkdir new && echo offline >new/offline";

pub fn saves_and_renames(lab: &Lab) -> Check {
    let (cluster, [alice, bob]) = start(lab)?;
    bob.run("for name in a b c; do seq -f $name%g 9 >$name; done")?;
    bob.disconnect()?;
    bob.run("sed -i s/a9/offline/ a; mv b b2; sed -i s/c9/offline/ c; mv c c2")?;
    alice.run("mv a a2; sed -i s/b1/online/ b; sed -i s/c1/online/ c")?;
    alice.sync()?;
    bob.reconnect()?;
    fixture::converge(&[&alice, &bob])?;
    let edits = alice.run("ls | grep '^[abc]2*$'; grep line ?2")?;
    ensure!(edits == "a2\nb2\nc2\na2:offline\nb2:online\nc2:online\nc2:offline\n", "{edits}");
    alice.has_no_conflicts()?;
    cluster.finish()
}

pub fn conflicts(lab: &Lab) -> Check {
    let (cluster, [alice, bob, carol]) = start(lab)?;
    bob.run(BASE)?;
    bob.disconnect()?;
    bob.run(OFFLINE)?;
    let (offline, text) = (bob.status("/offline")?, bob.zone(&["status"]).ok()?);
    ensure!(bob.status("/offline/by_hand")? == true && bob.status("/offline/changes")?.as_u64() > Some(0), "{offline}");
    ensure!(text.contains("offline for") && text.contains("changes to send"), "{text}");
    refuses(bob.zone(&["sync", "--wait", "--timeout", "1s"]), "offline")?;
    alice.sync()?;
    alice.shows("mine.txt", "base\n")?;
    alice.run(ONLINE)?;
    alice.sync()?;
    bob.shows("edited-offline", "offline\n")?;
    ensure!(!bob.path("renamed-online").exists(), "an offline member sees a change of the zone");
    // The merge of the text needs the version that both sides have replaced.
    for member in [&alice, &bob, &carol] {
        member.on_mount(&["gc"]).ok()?;
    }
    bob.reconnect()?;
    fixture::converge(&[&alice, &bob, &carol])?;
    is_merged(&carol)?;
    resolve(&bob, &carol)?;
    fixture::converge(&[&alice, &bob, &carol])?;
    cluster.finish()
}

fn is_merged(member: &Member) -> Check {
    let rest: String = (3..=30).map(|number| format!("{number}\n")).collect();
    member.shows("text.txt", format!("1\nonline\n{rest}offline\n"))?;
    for (stem, extension) in [("mine", ".txt"), ("theirs", ".txt"), ("clash", "")] {
        member.shows(&format!("{stem}{extension}"), "online\n")?;
        member.shows(&member.copy(stem, extension)?, "offline\n")?;
    }
    for side in ["online", "offline"] {
        member.shows(&format!("edited-{side}"), format!("{side}\n"))?;
        member.shows(&format!("new/{side}"), format!("{side}\n"))?;
    }
    member.shows("renamed-online", "base\n")?;
    member.shows("b/a/in-a", "a\n")?;
    member.shows("b/in-b", "b\n")?;
    ["deleted", "renamed", "renamed-offline", "a"].iter().try_for_each(|name| member.lacks(name))?;
    ensure!(member.copies("text", "")?.is_empty(), "a text that merged has a conflict copy");
    Ok(())
}

/// Checks the reports of conflicts on `other`, and resolves two on the member that has returned.
fn resolve(returned: &Member, other: &Member) -> Check {
    let records = other.conflicts()?;
    let has = |key: &str, end: &str| {
        records.iter().any(|record| record.get(key).and_then(Value::as_str).is_some_and(|text| text.ends_with(end)))
    };
    for name in ["mine.txt", "theirs.txt", "clash", "edited-online", "edited-offline"] {
        ensure!(has("path", name), "{name} is not listed: {records:?}");
    }
    ensure!(has("copy", &other.copy("mine", ".txt")?) && !has("path", "text.txt"), "{records:?}");
    ensure!(other.zone(&["conflicts"]).ok()?.contains("theirs.txt"), "the text omits a conflict");
    await_count(other, records.len())?;
    for (keep, content) in [("mine", "offline\n"), ("theirs", "online\n")] {
        let (name, copy) = (format!("{keep}.txt"), returned.copy(keep, ".txt")?);
        returned.on_path(&["resolve", "--keep", keep], &name).ok()?;
        other.shows(&name, content)?;
        other.lacks(&copy)?;
    }
    await_count(other, records.len() - 2)?;
    refuses(returned.on_path(&["resolve", "--keep", "mine"], "text.txt"), "conflict")
}

/// Waits until the status and the metrics report this number of conflicts.
fn await_count(member: &Member, count: usize) -> Check {
    let is_count = |line: &str| line.starts_with("nexus_zone_conflicts{") && line.ends_with(&format!(" {count}"));
    wait_until(&format!("{count} conflicts are reported"), TIMEOUT, || {
        Ok(member.status("/conflicts")? == count && member.on_mount(&["metrics"]).ok()?.lines().any(is_count))
    })
}

/// `count` of three members change the same files offline, and return at the same time.
pub fn converge(lab: &Lab, count: usize) -> Check {
    let (cluster, members) = start::<3>(lab)?;
    let [alice, ..] = &members;
    alice.run("seq 0 29 >text; echo base >same; mkdir dir0 dir1 dir2")?;
    fixture::converge(&members.each_ref())?;
    let away = || members.iter().take(count);
    away().try_for_each(Member::sync)?;
    away().try_for_each(|member| member.zone(&["offline"]).ok().map(drop))?;
    for (number, member) in away().enumerate() {
        let (line, next) = (number * 10 + 5, (number + 1) % count);
        member.run(&format!(
            "sed -i 's/^{line}$/edit/' text; echo {number} >same; echo {number} >dir{number}/file{number}
             mv dir{number} dir{next}/"
        ))?;
    }
    away().try_for_each(|member| member.zone(&["online"]).ok().map(drop))?;
    fixture::converge(&members.each_ref())?;
    let line =
        |line: usize| if line % 10 == 5 && line / 10 < count { "edit\n".to_owned() } else { format!("{line}\n") };
    alice.shows("text", (0..30).map(line).collect::<String>())?;
    let expected: Vec<String> = (0..count).map(|number| number.to_string()).collect();
    for script in ["cat same same.conflict-* | sort", "find . -name 'file?' -exec cat {} + | sort"] {
        let found = alice.run(script)?;
        ensure!(found.lines().eq(&expected), "{script} printed {found:?}");
    }
    let dirs = alice.run("find . -name 'dir?' -printf '%f\\n'")?;
    ensure!(dirs.lines().count() == 3 && BTreeSet::from_iter(dirs.lines()).len() == 3, "the directories are {dirs:?}");
    cluster.finish()
}

pub fn postponed(lab: &Lab) -> Check {
    let (cluster, [alice, bob, carol]) = start(lab)?;
    fs::write(bob.path("busy"), "base")?;
    bob.disconnect()?;
    let mut file = File::create(bob.path("busy"))?;
    file.write_all(b"first")?;
    alice.sync()?;
    fs::write(alice.path("busy"), "online")?;
    alice.sync()?;
    bob.zone(&["online"]).ok()?;
    bob.await_problem("busy")?;
    let synced = alice.zone(&["sync", "--wait"]).run()?;
    ensure!(synced.code == 0 && synced.err.contains("has not merged its offline changes"), "{synced:?}");
    file.write_all(b" second")?;
    drop(file);
    fixture::converge(&[&alice, &bob, &carol])?;
    let [_] = carol.conflicts()?.as_slice() else { fail!("expected one conflict") };
    carol.shows("busy", "online")?;
    carol.shows(&carol.copy("busy", "")?, "first second")?;
    cluster.finish()
}

/// The other side's edit beats the delete, so the inode gets its name back while a program may still write to it.
pub fn deleted_while_open(lab: &Lab) -> Check {
    let (cluster, [alice, bob, carol]) = start(lab)?;
    fs::write(bob.path("busy"), "base")?;
    bob.disconnect()?;
    let mut file = File::options().write(true).open(bob.path("busy"))?;
    fs::remove_file(bob.path("busy"))?;
    alice.sync()?;
    fs::write(alice.path("busy"), "online")?;
    alice.sync()?;
    bob.zone(&["online"]).ok()?;
    bob.await_problem("busy")?;
    file.write_all(b"scratch")?;
    drop(file);
    fixture::converge(&[&alice, &bob, &carol])?;
    carol.shows("busy", "online")?;
    cluster.finish()
}
