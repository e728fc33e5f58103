//! One team folder with a view for each, on every combination of record store and cache store.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::{Postgres, Valkey};
use rustix::io::Errno;

use super::dir::fails_with;
use super::events::CHANGES;
use super::fixture::{CACHE_STORE, RECORD_STORE, Volume};

const LETTER: &str = "deals/acme/loi.docx";

pub fn cases() -> Vec<Case> {
    let pairs = ["SQLite", "PostgreSQL"].map(|records| ["none", "memory", "Valkey"].map(|cache| (records, cache)));
    let case = |(records, cache): (&'static str, &'static str)| {
        let name = format!("a team folder has a view for each, with records in {records} and the cache {cache}");
        let case = Case::new(name, move |lab| on_stores(lab, records, cache));
        // Each store takes part in one of these.
        let is_default = matches!((records, cache), ("SQLite", "none" | "memory") | ("PostgreSQL", "Valkey"));
        if is_default { case } else { case.long() }
    };
    pairs.into_iter().flatten().map(case).collect()
}

fn on_stores(lab: &Lab, records: &str, cache: &str) -> Check {
    let postgres = (records == "PostgreSQL").then(Postgres::start).transpose()?;
    let valkey = (cache == "Valkey").then(Valkey::start).transpose()?;
    let mut volume = Volume::with(lab, |mount| {
        mount
            .with_variable(RECORD_STORE, &postgres.as_ref().map_or("sqlite".to_owned(), Postgres::url))
            .with_variable(CACHE_STORE, &valkey.as_ref().map_or(cache.to_owned(), Valkey::url))
    })?;
    story(&mut volume)?;
    let has_file = volume.mount.data().join("services/records.db").exists();
    ensure!(has_file == postgres.is_none(), "with {records}, it is {has_file} that records.db exists");
    let shown = volume.mount.log()? + &volume.ok("log")? + &volume.ok("status .")?;
    ensure!(!shown.contains(Postgres::PASSWORD) && !shown.contains(Valkey::PASSWORD), "a password is shown: {shown}");
    volume.finish()
}

fn story(volume: &mut Volume) -> Check {
    volume.root.create(&[LETTER, "deals/globex/bid", "payroll/salaries"])?;
    let acme = volume.root.path("deals/acme").display().to_string();
    let why = format!("why agent:reviewer read {acme}/loi.docx");
    volume.all(&[
        "user add bob",
        "group add legal bob",
        &format!("grant group:legal editor {acme}"),
        &format!("agent add reviewer --for bob --read {acme} --ttl 2h"),
    ])?;
    volume.prints(&why, &["allowed", "agent:reviewer", "user:bob", "member", "group:legal", "editor", &acme])?;

    let (bob, reviewer) = (volume.view("bob")?, volume.view("agent:reviewer")?);
    for view in [&bob, &reviewer] {
        view.lists("", &["deals"])?;
        view.lists("deals", &["acme"])?;
        view.shows(&[LETTER])?;
        view.hides(&["deals/globex", "payroll/salaries"])?;
    }
    bob.create(&["deals/acme/notes"])?;
    reviewer.shows(&["deals/acme/notes"])?;
    fails_with(Errno::ACCESS, reviewer.open_to_write(LETTER))?;

    volume.restart()?;
    let (bob, reviewer) = (volume.view("bob")?, volume.view("agent:reviewer")?);
    reviewer.shows(&[LETTER])?;
    volume.ok("group remove legal bob")?;
    reviewer.hides(&[LETTER])?;
    bob.hides(&[LETTER])?;
    volume.refuses(&why, "denied")?;

    volume.logged(CHANGES, &["user:bob create deals/acme/notes", "user:bob write deals/acme/notes"])?;
    let (letter, notes) = ("agent:reviewer open deals/acme/loi.docx", "agent:reviewer open deals/acme/notes");
    volume.logged("--agent reviewer --op open", &[letter, notes, letter])?;
    let denied = volume.lines("--agent reviewer --op denied")?;
    let has = |path: &str| denied.contains(&format!("agent:reviewer denied {path}"));
    ensure!(has(LETTER) && has("payroll"), "the denials are {denied:?}");
    let actions = volume.events("--op admin")?;
    let about = |word: &str| actions.iter().filter(|event| event.detail.contains(word)).count();
    ensure!(about("legal") == 3 && about("reviewer") >= 1, "the administrative events are {actions:?}");
    Ok(())
}
