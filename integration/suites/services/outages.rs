//! The record store or the cache store is away.

use std::fs;
use std::io::Write;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::{Postgres, Valkey};
use nexus_harness::tool::{Tool, wait_until};
use rustix::io::Errno;

use super::TIMEOUT;
use super::dir::{Dir, fails_with};
use super::fixture::{CACHE_STORE, RECORD_STORE, Volume};

type Step<T> = fn(&mut T) -> Check;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("while PostgreSQL is stopped, views deny and the owner goes on", |lab| {
            outage(lab, Postgres::stop, Postgres::restart)
        })
        .proves(Invariant(11))
        .not_basic(),
        Case::new("while PostgreSQL is paused, views deny and the owner goes on", |lab| {
            outage(lab, |server| server.pause(), |server| server.resume())
        }),
        Case::new("a daemon starts without PostgreSQL, and a full spool leaves a gap", start_without),
        Case::new("views refuse changes while the spool is full", full_spool),
        Case::new("without Valkey the answers are the same", cache_away),
        Case::new("status reports dead jobs, and a view that a crash has left behind", leftovers),
        Case::new("PostgreSQL may have an application's tables and another encoding", shared_database),
    ]
}

/// Gives bob the directory `team`, and mounts his view.
fn bobs_view(volume: &mut Volume) -> Check<Dir> {
    volume.root.create(&["team/file", "secret"])?;
    volume.all(&["user add bob", "grant bob editor team"])?;
    let view = volume.view("bob")?;
    view.shows(&["team/file"])?;
    Ok(view)
}

fn on_postgres(lab: &Lab) -> Check<(Postgres, Volume)> {
    let server = Postgres::start()?;
    let url = format!("{}?connect_timeout=2&query_timeout=2", server.url());
    Ok((server, Volume::with(lab, |mount| mount.with_variable(RECORD_STORE, &url))?))
}

fn outage(lab: &Lab, begin: Step<Postgres>, end: Step<Postgres>) -> Check {
    let (mut server, mut volume) = on_postgres(lab)?;
    let bob = bobs_view(&mut volume)?;
    let mut file = bob.open_to_write("team/file")?;
    begin(&mut server)?;
    bob.await_error("team/file", Errno::ACCESS)?;
    fails_with(Errno::ACCESS, bob.open("secret"))?;
    fails_with(Errno::ACCESS, file.write(b"late"))?;
    volume.root.create(&["team/meanwhile"])?;
    volume.await_conditions(&["record_store_unreachable error"])?;
    volume.refuses("user add eve", "record store")?;

    end(&mut server)?;
    bob.await_file("team/meanwhile")?;
    bob.hides(&["secret"])?;
    file.write_all(b"team").during("writing after the outage")?;
    drop(file);
    volume.logged("--op create", &["owner create team/meanwhile"])?;
    volume.await_conditions(&[])?;
    volume.finish()
}

fn start_without(lab: &Lab) -> Check {
    let (mut server, mut volume) = on_postgres(lab)?;
    bobs_view(&mut volume)?;
    // The owner's events may take twice as much.
    volume.ok("log --spool 25")?;
    server.stop()?;
    volume.restart()?;
    volume.root.sh("mkdir team/{1..100}")?;
    let point = volume.outside("refused");
    let mount = format!("mount {} --data {} --as bob", point.display(), volume.mount.data().display());
    volume.refuses(&mount, "record store")?;

    server.restart()?;
    volume.await_success("user ls")?;
    let lines = volume.lines("--op mkdir")?;
    let (spooled, gaps): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line.contains("mkdir"));
    let is_start = spooled.iter().zip(1..).all(|(line, number)| **line == format!("owner mkdir team/{number}"));
    ensure!(is_start && (1..=50).contains(&spooled.len()) && gaps.len() == 1, "the log has {lines:?}");
    volume.view("bob")?.shows(&["team/file"])?;
    volume.finish()
}

fn full_spool(lab: &Lab) -> Check {
    let mut volume = Volume::new(&Lab { servers: true, ..lab.clone() })?;
    let bob = bobs_view(&mut volume)?;
    volume.ok("log --spool 50")?;
    // The store still answers what views ask, but takes no events.
    volume.sql("ALTER TABLE events RENAME TO away")?;
    let made = (0..100).take_while(|number| fs::create_dir(bob.path(format!("team/{number}"))).is_ok()).count();
    fails_with(Errno::DQUOT, fs::create_dir(bob.path("team/refused")))?;
    fails_with(Errno::DQUOT, fs::remove_file(bob.path("team/file")))?;
    volume.root.create(&["team/by-owner"])?;
    volume.await_conditions(&["audit_log_stuck error"])?;

    volume.sql("ALTER TABLE away RENAME TO events")?;
    wait_until("the view takes changes again", TIMEOUT, || Ok(fs::create_dir(bob.path("team/later")).is_ok()))?;
    let logged = volume.events("--user bob --op mkdir")?.iter().filter(|event| event.op == "mkdir").count();
    ensure!(logged == made + 1, "{logged} of the view's {} changes are logged", made + 1);
    volume.finish()
}

fn cache_away(lab: &Lab) -> Check {
    let mut server = Valkey::start()?;
    let mut volume = Volume::with(lab, |mount| mount.with_variable(CACHE_STORE, &server.url()))?;
    let bob = bobs_view(&mut volume)?;
    let steps: [(&str, Step<Valkey>); 4] = [
        ("paused", |server| server.pause()),
        ("resumed", |server| server.resume()),
        ("killed", Valkey::kill),
        ("restarted", Valkey::restart),
    ];
    for (state, step) in steps {
        step(&mut server)?;
        match state {
            "killed" => volume.await_conditions(&["cache_store_unreachable warning"])?,
            "restarted" => volume.await_conditions(&[])?,
            _ => {}
        }
        bob.shows(&["team/file"]).during(state)?;
        volume.ok("revoke bob team").during(state)?;
        bob.hides(&["team/file", "secret"]).during(state)?;
        volume.ok("grant bob editor team").during(state)?;
        bob.write("team/file", "team/file").during(state)?;
    }
    volume.logged("--op write", &["user:bob write team/file"; 4])?;
    volume.finish()
}

fn leftovers(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    let bob = bobs_view(&mut volume)?;
    volume.await_conditions(&[])?;
    let mut daemon = volume.mount.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    nexus_harness::mount::wait_until_disconnected(&bob.0)?;
    nexus_harness::mount::wait_until_disconnected(volume.mount.point())?;
    volume.mount.start()?;
    volume.await_conditions(&["mount_dead error"])?;
    volume.ok(&format!("mount {} --data {} --as bob", bob.0.display(), volume.mount.data().display()))?;
    volume.await_conditions(&[])?;
    volume.ok("job submit --write team --retries 0 -- false")?;
    volume.await_conditions(&["jobs_dead warning"])?;
    volume.finish()
}

fn shared_database(lab: &Lab) -> Check {
    let server = Postgres::start()?;
    let url = format!("{}/app", server.url().trim_end_matches("/postgres"));
    let psql = |url: &str, statements: &str| Tool::new("psql").args(["-XAt", url, "-c", statements]).ok();
    psql(&server.url(), "CREATE DATABASE app ENCODING LATIN1 TEMPLATE template0")?;
    psql(&url, "CREATE TABLE users (id int); CREATE TABLE counters (id int); INSERT INTO users VALUES (7)")?;
    let mut volume = Volume::with(lab, |mount| mount.with_variable(RECORD_STORE, &url))?;
    bobs_view(&mut volume)?;
    volume.await_conditions(&["record_store_setting warning"])?;
    // Its target is in the event's text, which this database cannot hold.
    volume.root.sh("ln -s \u{65e5}\u{672c} team/link; mkdir team/later")?;
    volume.prints("log", &["team/link", "u{65e5}", "team/later"])?;
    volume.restart()?;
    volume.prints("user ls", &["bob"])?;
    let left = psql(&url, "SELECT count(*), (SELECT id FROM users) FROM pg_tables WHERE schemaname = 'public'")?;
    ensure!(left.trim() == "2|7", "the application's schema has changed: {left}");
    volume.finish()
}
