//! Daemons in a zone, with stores in common or of their own.

mod cache_store;
mod notices;

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::{ASYNC, Lab};
use nexus_harness::mount::Mount;
use nexus_harness::servers::{Postgres, Valkey};
use nexus_harness::tool::wait_until;
use nexus_harness::{ports, status};
use rustix::io::Errno;
use serde_json::json;

use super::TIMEOUT;
use super::background::Background;
use super::dir::Dir;
use super::events::text;
use super::fixture::{CACHE_STORE, RECORD_STORE, Volume};

/// How long a revocation may take to reach another node.
const REVOCATION_BOUND: Duration = Duration::from_secs(1);

pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("nodes with one PostgreSQL and one Valkey share users, grants and the log", shared).heavy(),
        Case::new("without a cache store, a revocation reaches another node within a second", polled)
            .heavy()
            .proves(Invariant(12))
            .not_basic(),
        Case::new("members with a database each both log the zone's changes", |lab| separate(lab, "")).heavy(),
        Case::new("a view's changes are logged with zone_commit=async", |lab| separate(lab, ASYNC)).heavy(),
    ];
    cases.extend(notices::cases());
    cases.extend(cache_store::cases());
    cases
}

/// Starts a daemon that can be a member.
fn node(lab: &Lab, configure: impl FnOnce(Mount) -> Mount) -> Check<Volume> {
    let address = ports::address()?;
    Volume::with(lab, |mount| configure(mount).with_arguments(&["--listen", &address]))
}

/// A daemon's name as a member of `zone`. All have the same host name, so it includes the id.
fn member_name(volume: &Volume) -> Check<String> {
    let zone = status::zone(&volume.mount, "zone")?;
    let member = zone.own_member()?;
    Ok(format!("{} ({})", member.name, member.id))
}

/// Checks which members the output of `log --json` names.
fn made_by(log: &str, expected: &[&Volume]) -> Check {
    let expected: Vec<_> = expected.iter().copied().map(member_name).collect::<Check<_>>()?;
    let events: Vec<serde_json::Value> = log.lines().map(status::parse).collect::<Check<_>>()?;
    let found: Vec<_> = events.iter().map(|event| text(event, "/data/member")).collect();
    ensure!(found == expected, "expected the members {expected:?}, got {found:?}");
    Ok(())
}

/// Starts two daemons. The directory `zone` of each is the same zone, and has `team/file` and `secret`.
fn pair(lab: &Lab, configure: impl Fn(Mount) -> Mount) -> Check<(Volume, Volume)> {
    let (one, other) = (node(lab, &configure)?, node(lab, &configure)?);
    one.root.create(&["zone/team/file", "zone/secret"])?;
    let invitation = one.ok("share zone")?;
    other.join(&invitation, "zone").ok()?;
    Ok((one, other))
}

/// Checks that the log comes to have exactly these `mkdir` events. A member logs what it has applied, a little later.
fn await_mkdirs(volume: &Volume, expected: &[&str]) -> Check {
    wait_until("the changes are logged", TIMEOUT, || Ok(volume.events("--op mkdir")?.len() >= expected.len()))?;
    volume.logged("--op mkdir", expected)
}

/// Revokes bob's grant on `one`, and checks that his view on another node follows in time.
fn revoke(one: &Volume, far_view: &Dir) -> Check {
    far_view.await_file("zone/team/file")?;
    one.ok("revoke bob zone/team")?;
    // Only an open that starts after the bound breaks it, however slow this process is.
    let (start, mut last_allowed) = (Instant::now(), Duration::ZERO);
    wait_until("the revocation arrives", TIMEOUT, || {
        let asked = start.elapsed();
        Ok(far_view.open("zone/team/file").map(|_| last_allowed = asked).is_err())
    })?;
    println!("        the revocation arrived after {} ms", start.elapsed().as_millis());
    ensure!(last_allowed <= REVOCATION_BOUND, "the file was opened {last_allowed:?} after the revocation");
    far_view.await_error("zone/team/file", Errno::NOENT)
}

fn shared(lab: &Lab) -> Check {
    let (postgres, valkey) = (Postgres::start()?, Valkey::start()?);
    let (mut one, mut other) = pair(lab, |mount| {
        mount.with_variable(RECORD_STORE, &postgres.url()).with_variable(CACHE_STORE, &valkey.url())
    })?;
    one.root.create(&["local/file"])?;
    other.root.create(&["local/file"])?;
    one.all(&["user add bob", "grant bob editor zone/team", "grant bob viewer local"])?;
    other.prints("grants zone/team/file", &["user:bob", "editor"])?;
    other.with_token(&one.token("bob")?, "whoami").ok()?;
    let (near, far) = (one.view("bob")?, other.view("bob")?);
    far.lists("zone", &["team"])?;
    far.hides(&["local"]).during("a grant outside the zone is for its own volume")?;

    let mut follower = Background::start(lab, &one, &["log", "--follow", "--op", "mkdir", "--after", "0"])?;
    for (dir, name) in [(&near, "a"), (&far, "b"), (&one.root, "c"), (&other.root, "d")] {
        fs::create_dir(dir.path("zone/team").join(name))?;
    }
    follower.await_text("zone/team/d")?;
    drop(follower);
    let expected = [
        "user:bob mkdir zone/team/a",
        "user:bob mkdir zone/team/b",
        "owner mkdir zone/team/c",
        "owner mkdir zone/team/d",
    ];
    await_mkdirs(&other, &expected)?;
    await_mkdirs(&one, &expected)?;
    for log in [one.ok("log --json --op mkdir")?, other.with_token(&one.token("bob")?, "log --json --op mkdir").ok()?] {
        made_by(&log, &[&one, &other, &one, &other])?;
    }

    revoke(&one, &far)?;
    other.finish()?;
    one.finish()
}

fn polled(lab: &Lab) -> Check {
    let postgres = Postgres::start()?;
    let (one, mut other) = pair(lab, |mount| mount.with_variable(RECORD_STORE, &postgres.url()))?;
    one.ok("user add bob")?;
    let far = other.view("bob")?;
    for _ in 0..2 {
        one.ok("grant bob viewer zone/team")?;
        revoke(&one, &far)?;
    }
    other.finish()?;
    one.finish()
}

fn separate(lab: &Lab, options: &str) -> Check {
    let (one, mut other) = pair(lab, |mount| if options.is_empty() { mount } else { mount.with_options(options) })?;
    one.ok("service load event-log")?;
    other.all(&["user add bob", "grant bob editor zone/team"])?;
    ensure!(!one.ok("user ls")?.contains("bob"), "the members share their users");
    let bob = other.view("bob")?;
    bob.hides(&["zone/secret"])?;

    let mut follower = Background::start(lab, &one, &["log", "--follow", "--after", "0"])?;
    bob.sh("cd zone/team; mkdir {1..40}; echo text > new; mv new last")?;
    follower.await_text("zone/team/last")?;
    drop(follower);
    one.root.has("zone/team/last", "text\n")?;
    fs::create_dir(one.root.path("zone/by-owner"))?;
    let mut expected: Vec<String> = (1..=40).map(|number| format!("user:bob mkdir zone/team/{number}")).collect();
    expected.push("owner mkdir zone/by-owner".to_owned());
    for volume in [&one, &other] {
        await_mkdirs(volume, &expected.iter().map(String::as_str).collect::<Vec<_>>())?;
        volume.logged("--op write", &["user:bob write zone/team/new"])?;
        made_by(&volume.ok("log --json --op write,rename")?, &[&other, &other])?;
        volume.prints("log --user owner --op mkdir", &[&format!("by-owner [member {}]", member_name(&one)?)])?;
    }
    let last = one.events("--op rename")?.pop().map_or(0, |event| event.seq);
    let told = member_of_event(&one, last, None)?;
    ensure!(told.contains(&member_name(&other)?), "the owner is not told the member: {told}");
    one.ok("user add eve")?;
    let told = member_of_event(&one, last, Some(one.token("eve")?.trim()))?;
    ensure!(told.contains(r#""{}""#), "eve learns the member of a hidden event: {told}");
    one.sql("UPDATE event_members SET member = 'x' || member")?;
    one.refuses("log --verify", "the member of event")?;
    one.sql("UPDATE event_members SET member = substr(member, 2)")?;
    other.finish()?;
    one.finish()
}

/// Returns the daemon's reply to a query for an event's member. `log` itself asks only about events that it was shown.
fn member_of_event(volume: &Volume, event: u64, token: Option<&str>) -> Check<String> {
    let ask = json!({ "op": "zone_members", "query": { "events": { "events": [event], "filter": {} } } });
    let mut stream = UnixStream::connect(volume.mount.data().join("control.sock"))?;
    writeln!(stream, "{}", json!({ "version": 1, "request": { "do": "services", "ask": ask }, "token": token }))?;
    Ok(std::io::read_to_string(stream)?)
}
