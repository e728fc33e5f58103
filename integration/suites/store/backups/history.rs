//! What the backups hold of one file: its versions, and its last commit.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::Tool;
use serde_json::Value;

use super::fixture::{BackedUp, Kind, Site};
use crate::store::RemoteVolume;

pub fn commit_cases() -> Vec<Case> {
    let case = |pragma: &'static str| {
        Case::new(format!("backups: one at each fsync has SQLite's last commit, with {pragma}"), move |lab| {
            last_commit(lab, pragma)
        })
    };
    vec![case("journal_mode=WAL"), case("synchronous=EXTRA")]
}

pub fn versions(lab: &Lab, kind: Kind) -> Check {
    let files = BackedUp::new(lab, kind, Site::Bucket)?;
    let owner = files.owner()?;
    let said = owner.ok(&files.keep_command("2d,daily:90d,monthly:730d"))?;
    ensure!(said.contains("in tiers"), "{said}");
    let refused = owner.command(&files.keep_command("90d:1d")).run()?;
    ensure!(refused.code == 2 && refused.err.contains("shorter than its interval"), "{refused:?}");

    for text in [Some("one"), None, Some("second"), Some("SECOND"), None] {
        fs::write(owner.path(if text.is_some() { "report" } else { "other" }), text.unwrap_or("other"))?;
        files.back_up(owner)?;
    }
    fs::remove_file(owner.path("report"))?;
    files.back_up(owner)?;
    let status = owner.ok(if kind == Kind::ZoneWithStore { "zone store zone" } else { "status ." })?;
    ensure!(status.contains("in tiers"), "{status}");

    let path = if kind == Kind::ZoneWithStore { "report" } else { "zone/report" };
    let list = format!("restore {} --list --path", files.location);
    let listed: Value = status::parse(&owner.ok(&format!("{list} {path} --json"))?)?;
    let versions = listed.get("versions").and_then(Value::as_array).cloned().unwrap_or_default();
    ensure!(versions.len() == 3, "the versions are {versions:?}");
    for (version, text) in versions.iter().zip(["one", "second", "SECOND"]) {
        ensure!(version.get("size") == Some(&text.len().into()), "{text} is listed as {version}");
        let number = version.pointer("/last_backup/number").cloned().unwrap_or_default();
        let mut view = files.view(&format!("--at {number}"))?;
        ensure!(fs::read_to_string(view.dir.join("report"))? == text, "backup {number} does not have {text}");
        view.unmount()?;
    }
    owner.refuses(&format!("{list} nothing"), "no backup has")
}

fn last_commit(lab: &Lab, pragma: &str) -> Check {
    let mut far = RemoteVolume::with(lab, "commit", &["--store-backup", "fsync"])?;
    // The program does not close the database, which would sync it once more.
    let commit = format!(
        "import os, sqlite3; db = sqlite3.connect('shop.db', isolation_level=None); db.execute('pragma {pragma}')\n\
         db.execute('create table orders(id)')\n\
         for id in range(3): db.execute('insert into orders values(?)', [id])\n\
         os._exit(0)"
    );
    Tool::python(&commit).within(far.mount.point()).ok()?;
    far.mount.kill()?;

    let scratch = Scratch::new(&lab.scratch, "restored")?;
    let mut restored = far.server.credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
    let restore = restored.program().args(["restore", &far.server.url("volume"), "--endpoint", &far.server.endpoint()]);
    restore.arg("--data").arg(restored.data()).ok()?;
    restored.start()?;
    let count =
        "import sqlite3; print(sqlite3.connect('shop.db').execute('select count(*) from orders').fetchone()[0])";
    let rows = Tool::python(count).within(restored.point()).ok()?;
    ensure!(rows.trim() == "3", "the restored database has {rows} of 3 rows");
    restored.stop()
}
