//! The audit log: what it records, how it is read, and how it is verified.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;
use nexus_harness::tree;

use super::TIMEOUT;
use super::background::Background;
use super::dir::Dir;
use super::events::{CHANGES, Event, text};
use super::fixture::Volume;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("each change and each written file is one event", one_each),
        Case::new("the log matches the tree after the daemon is killed", killed).proves(Invariant(13)),
        Case::new("a subscriber follows, resumes, and is told what it missed", follow),
        Case::new("verify notices an edited, a deleted and a truncated record", tampered),
    ]
}

/// A volume with the directory `team`, and the view of its editor, bob.
fn with_team(lab: &Lab) -> Check<(Volume, Dir)> {
    let mut volume = Volume::new(lab)?;
    fs::create_dir(volume.root.path("team"))?;
    volume.all(&["user add bob", "grant bob editor team"])?;
    let view = volume.view("bob")?;
    Ok((volume, view))
}

fn one_each(lab: &Lab) -> Check {
    const SCRIPT: &str = "cd team; mkdir d; echo text > d/a; ln d/a b; ln -s b c; mv c d/c; rm b; chmod 600 d/a
        truncate -s 1 d/a; setfattr -n user.x d/a; setfattr -x user.x d/a; cat d/a; rm d/a d/c; rmdir d
        ! rmdir d";
    const EVENTS: [&str; 14] = [
        "mkdir team/d",
        "create team/d/a",
        "write team/d/a",
        "link team/b",
        "symlink team/c",
        "rename team/c team/d/c",
        "unlink team/b",
        "setattr team/d/a",
        "truncate team/d/a",
        "setxattr team/d/a",
        "removexattr team/d/a",
        "unlink team/d/a",
        "unlink team/d/c",
        "rmdir team/d",
    ];
    let (volume, bob) = with_team(lab)?;
    for (dir, user, principal) in [(&bob, "bob", "user:bob"), (&volume.root, "owner", "owner")] {
        dir.sh(SCRIPT)?;
        let expected = EVENTS.map(|event| format!("{principal} {event}"));
        volume.logged(&format!("--user {user} {CHANGES}"), &expected.each_ref().map(String::as_str))?;
    }
    volume.logged("--user owner --op open", &[])?;

    volume.root.create(&["team/file"])?;
    let start = volume.cursor()?;
    let files = [bob.open_to_write("team/file")?, bob.open_to_write("team/file")?, bob.open_to_write("team/file")?];
    for offset in 0..50 {
        files.iter().take(2).try_for_each(|file| file.write_all_at(b"x", offset << 12))?;
    }
    drop(files);
    let (open, write) = ("user:bob open team/file", "user:bob write team/file");
    volume.logged(&format!("--after {start}"), &[open, open, open, write, write])?;
    volume.logged(
        "--path team/d --op rmdir,rename --user bob --since 10m",
        &["user:bob rename team/c team/d/c", "user:bob rmdir team/d"],
    )?;
    volume.logged("--since 2999-01-01T00:00:00Z", &[])?;

    for (object, seq) in volume.cloud_events("")?.iter().zip(1..) {
        let is_cloud_event = text(object, "/specversion") == "1.0"
            && text(object, "/id") == seq.to_string()
            && text(object, "/source").starts_with("/nexus/volumes/")
            && text(object, "/type") == format!("io.nexus.{}", text(object, "/data/op"))
            && text(object, "/subject") == text(object, "/data/path")
            && text(object, "/time").ends_with('Z');
        ensure!(is_cloud_event, "event {seq} is {object}");
    }
    volume.finish()
}

/// Creates, writes, renames and removes files in `dir` until a call fails. It uses each name once.
fn churn(view: &Dir, dir: &str, seed: u64, progress: &AtomicU64) -> io::Result<()> {
    let (mut random, mut files) = (Random::new(seed), Vec::<String>::new());
    fs::create_dir(view.path(dir))?;
    for number in 0.. {
        let name = format!("{dir}/{number}");
        let old = (!files.is_empty() && random.one_in(2))
            .then(|| files.swap_remove(random.below(files.len() as u64) as usize));
        match old {
            Some(old) if random.one_in(3) => fs::remove_file(view.path(old))?,
            Some(old) => view.rename(&old, &name).map(|()| files.push(name))?,
            None => {
                let mut file = File::create(view.path(&name))?;
                (0..3).try_for_each(|_| file.write_all(b"text"))?;
                files.push(name);
            }
        }
        progress.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// The paths that the events leave, and whether each was written. Fails on an event that is repeated or impossible.
fn replay(events: &[Event]) -> Check<BTreeMap<String, bool>> {
    let mut paths = BTreeMap::new();
    for event in events {
        let is_possible = match event.op.as_str() {
            "create" | "mkdir" => paths.insert(event.path.clone(), false).is_none(),
            "write" => paths.insert(event.path.clone(), true) == Some(false),
            "unlink" => paths.remove(&event.path).is_some(),
            "rename" => paths.remove(&event.path).is_some_and(|old| paths.insert(event.target.clone(), old).is_none()),
            _ => false,
        };
        ensure!(is_possible, "{event:?} does not follow from the events before it");
    }
    Ok(paths)
}

fn killed(lab: &Lab) -> Check {
    let (mut volume, mut bob) = with_team(lab)?;
    for seed in lab.seed..lab.seed + lab.scale(3, 30) {
        let (progress, view) = (&AtomicU64::new(0), &bob);
        let calls = 100 + Random::new(seed).below(400);
        std::thread::scope(|scope| {
            for worker in 0..2 {
                scope.spawn(move || churn(view, &format!("team/{seed}-{worker}"), 2 * seed + worker, progress));
            }
            // Reading the log copies events to the record store, so that the kill finds them in both places.
            let waited = wait_until("the workload is under way", TIMEOUT, || {
                volume.ok("log --op gap").map(|_| progress.load(Ordering::Relaxed) >= calls)
            });
            volume.kill().and(waited)
        })?;
        volume.mount.start()?;
        let logged = replay(&volume.events(&format!("--user bob {CHANGES}"))?).during(format!("seed {seed}"))?;
        let found = tree::read(&volume.root.path("team"))?.into_iter().filter(|(name, _)| !name.is_empty());
        let found: BTreeMap<String, bool> =
            found.map(|(name, entry)| (format!("team/{}", String::from_utf8_lossy(&name)), entry.size > 0)).collect();
        // The event of a write comes just before it, so the kill can fall between them in a worker's newest file.
        let is_cut_off = |path: &String| {
            let is_newer = |other: &String| {
                other.rsplit_once('/').map(|(dir, _)| dir) == path.rsplit_once('/').map(|(dir, _)| dir)
                    && (other.len(), other) > (path.len(), path)
            };
            (logged.get(path), found.get(path)) == (Some(&true), Some(&false)) && !found.keys().any(is_newer)
        };
        let differs = |path: &&String| logged.get(*path) != found.get(*path) && !is_cut_off(path);
        if let Some(path) = logged.keys().chain(found.keys()).find(differs) {
            fail!("seed {seed}: {path} is {:?} in the log, and {:?} in the tree", logged.get(path), found.get(path));
        }
        bob = volume.view("bob")?;
    }
    volume.finish()
}

fn follow(lab: &Lab) -> Check {
    let (volume, bob) = with_team(lab)?;
    bob.create(&["team/handled"])?;
    let cursor = volume.cursor()?.to_string();
    bob.create(&["team/pending"])?;
    let mut follower = Background::start(lab, &volume, &["log", "--follow", "--op", "create", "--after", &cursor])?;
    follower.await_text("team/pending")?;
    volume.root.create(&["team/live"])?;
    let printed = follower.await_text("team/live")?;
    ensure!(printed.matches("  create  ").count() == 2, "it has printed {printed:?}");
    drop(follower);
    let recent = volume.ok("log --op create --since 1h")?;
    ensure!(recent.contains("team/handled") && recent.contains("team/live"), "the last hour has {recent:?}");
    wait_until("the events are older than a second", TIMEOUT, || Ok(!volume.ok("log --since 1s")?.contains("team/")))?;

    let end = volume.cursor()?;
    wait_until("retention removes the events", TIMEOUT, || {
        volume.ok("log --retention 1s")?;
        Ok(!volume.ok("log")?.contains("team/live"))
    })?;
    volume.ok("log --retention 1d")?;
    bob.create(&["team/recent"])?;
    let found = volume.cloud_events(&format!("--op create --after {cursor}"))?;
    let [missed, recent] = &*found else { fail!("after retention, the log has {found:?}") };
    let count = missed.pointer("/data/events").and_then(serde_json::Value::as_u64).unwrap_or_default();
    ensure!(text(missed, "/type") == "io.nexus.missed" && count >= end - cursor.parse::<u64>()?, "it reports {missed}");
    ensure!(text(recent, "/subject").ends_with("team/recent"), "it goes on with {recent}");
    volume.finish()
}

fn tampered(lab: &Lab) -> Check {
    let (volume, bob) = with_team(lab)?;
    bob.sh("mkdir team/{1..10}")?;
    let last = volume.cursor()?;
    let middle = last - 5;
    volume.sql("CREATE TABLE saved AS SELECT * FROM events")?;
    for (statement, problem) in [
        (format!("UPDATE events SET principal = 'user:eve' WHERE seq = {middle}"), format!("event {middle} ")),
        (format!("DELETE FROM events WHERE seq = {middle}"), format!("events {middle} to {middle} are missing")),
        (format!("DELETE FROM events WHERE seq > {middle}"), format!("events {} to {last} are missing", middle + 1)),
    ] {
        volume.sql(&statement)?;
        volume.refuses("log --verify", &problem).during(&statement)?;
        volume.sql("DELETE FROM events; INSERT INTO events SELECT * FROM saved")?;
    }
    volume.finish()
}
