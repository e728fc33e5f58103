//! The snapshot and branch commands: their output, how they find their volume, and their bad input.
#![expect(clippy::indexing_slicing, reason = "reading a missing index of a JSON value gives null")]

use std::fs;
use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::wait_until;
use rustix::io::Errno;
use serde_json::json;

use super::fixture::{Fixture, column, fails_with, has_content, has_names};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("snapshots are created, listed and removed", snapshots),
        Case::new("branches are created, listed, mounted and removed", branches),
        Case::new("commands find their volume by flag, path or current directory", finding),
        Case::new("bad input gets a clear error and changes nothing", bad_input),
        Case::new("a read-only mount refuses the commands that change things", read_only),
        Case::new("a directory in an attached bucket is refused, and an agent that may write it is warned of", bucket),
        Case::new("automatic snapshots are taken and expire", automatic),
        Case::new("a directory has several schedules at once", several_schedules),
        Case::new("the oldest automatic snapshots give way to max-size, and status shows their space", max_size),
        Case::new("status counts bytes once that a file shares with a snapshot", used_once),
        Case::new("keep-at-least outlasts keep and max-size", keep_at_least),
    ]
}

fn snapshots(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fs::write(fixture.project.join("big"), vec![7; 1 << 20])?;
    let created = fixture.json("snapshot create project first")?;
    ensure!(created["name"] == "first" && created["directory"] == json!(fixture.project), "{created}");
    fs::remove_file(fixture.project.join("big"))?;
    let unnamed = fixture.json("snapshot create project/sub")?;
    let unnamed = unnamed["name"].as_str().unwrap_or_default();
    fixture.ok("branch create project try")?;

    let listed = fixture.json("snapshot ls")?;
    ensure!(column(&listed, "name") == ["first", unnamed] && column(&listed, "kind") == ["manual"; 2], "{listed}");
    ensure!(column(&fixture.json("snapshot ls project/sub")?, "name") == [unnamed], "DIR does not select");
    ensure!(column(&fixture.json("snapshot ls --all")?, "kind").contains(&"internal".to_owned()), "none is internal");
    wait_until("the removed file counts as the snapshot's own", Duration::from_secs(30), || {
        let table = fixture.ok("snapshot ls")?;
        Ok(table.lines().any(|line| line.starts_with("first") && line.contains("1 MiB") && line.ends_with("never")))
    })?;

    let removed = fixture.json(&format!("snapshot rm project/.snapshots/first {unnamed}"))?;
    ensure!(removed == json!({ "removed": ["first", unnamed] }), "{removed}");
    ensure!(fixture.json("snapshot ls")? == json!([]), "a snapshot remains");
    fixture.finish()
}

fn branches(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fixture.ok("snapshot create project old")?;
    fs::write(fixture.project.join("a"), "new\n")?;
    let created = fixture.json("branch create project past --from old --at ../past")?;
    let past = fixture.outside("past");
    ensure!(
        created["from"] == "old" && created["mounted"] == true && created["mount_point"] == json!(past),
        "{created}"
    );
    has_content(&past.join("a"), "one\n")?;
    let nested = fixture.branch(&past.join("sub"), "nested")?;
    has_names(&nested, &["b"])?;
    fixture.ok("branch create project/.snapshots/old idle")?;
    fixture.refuses("branch mount idle", "give a mount point")?;

    let listed = fixture.json("branch ls")?;
    ensure!(column(&listed, "name") == ["past", "nested", "idle"], "{listed}");
    ensure!(column(&listed, "mounted") == ["true", "true", "false"], "{listed}");
    ensure!(listed[1]["parent"]["directory"] == json!(past.join("sub")) && listed[1]["depth"] == 2, "{listed}");
    ensure!(fixture.ok("branch ls")?.contains("(branch past)"), "the table does not name the parent branch");

    fixture.refuses("branch mount past ../second", "already mounted")?;
    fixture.ok("umount ../past")?;
    has_names(&past, &[])?;
    ensure!(fixture.json("branch mount past")?["mount_point"] == json!(past), "not mounted where it was");
    fixture.ok("branch mount idle --at ../idle")?;
    has_content(&fixture.outside("idle/a"), "one\n")?;

    fixture.refuses("branch rm past", "nested depends on")?;
    has_content(&past.join("a"), "one\n")?;
    fixture.json("branch rm past idle nested")?;
    ensure!(fixture.json("branch ls")? == json!([]), "a branch remains");
    has_names(&nested, &[])?;
    fixture.finish()
}

fn finding(lab: &Lab) -> Check {
    let (fixture, other) = (Fixture::new(lab)?, Fixture::new(lab)?);
    let branch = fixture.branch(&fixture.project, "try")?;
    let from_other = |words: &[&str]| fixture.command(words).within(&other.root);
    from_other(&["snapshot", "create"]).arg(branch.join("sub")).arg("inner").ok()?;
    has_content(&branch.join("sub/.snapshots/inner/b"), "two\n")?;
    ensure!(other.json("snapshot ls")? == json!([]), "the other volume has the snapshot");
    for named in [&*fixture.root, &branch, fixture.mount.data()] {
        let listed = from_other(&["snapshot", "ls", "--mount"]).arg(named).ok()?;
        ensure!(listed.contains("inner"), "--mount {}: {listed}", named.display());
    }
    ensure!(
        fixture.command(["branch", "ls"]).within(branch.join("sub")).ok()?.contains("try"),
        "not found from a branch"
    );
    ensure!(fixture.command(["status"]).arg(branch.join("sub")).ok()?.contains("healthy"), "no status of a branch");
    let mixed = from_other(&["snapshot", "create", "project", "--mount"]).arg(&fixture.root).run()?;
    ensure!(mixed.code == 1 && mixed.err.contains("the volume that --mount names"), "{mixed:?}");
    let unsure = fixture.command(["snapshot", "ls"]).within("/").run()?;
    ensure!(unsure.code == 1 && unsure.err.contains("--mount"), "{unsure:?}");
    other.finish()?;
    fixture.finish()
}

fn bad_input(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    for line in ["snapshot create project base", "snapshot create project spare"] {
        fixture.ok(line)?;
    }
    fixture.ok("branch create project try --from base --at ../try")?;
    let idle = fixture.branch(&fixture.project, "idle")?;
    let state = || -> Check<_> {
        let (snapshots, branches) = (fixture.json("snapshot ls --all")?, fixture.json("branch ls")?);
        Ok([column(&snapshots, "name"), column(&branches, "name"), column(&branches, "mounted")])
    };
    let (before, open) = (state()?, fs::File::open(fixture.outside("try/a"))?);
    for (line, message) in [
        ("snapshot create project base", "already exists"),
        ("snapshot create project try", "already exists"),
        ("branch create project base", "already exists"),
        ("branch create project try --at ../again", "already exists"),
        ("snapshot create project a/b", "slash"),
        ("branch create project a/b", "slash"),
        ("snapshot create project a\x1b[2J", "a\\x1b[2J"),
        ("branch create project a\nb", "control characters"),
        ("snapshot create project/a new", "not a directory"),
        ("branch create project/a new", "not a directory"),
        ("snapshot auto project/a --every 1h --keep 1d", "not a directory"),
        ("snapshot create missing new", "cannot access missing"),
        ("snapshot create .. new", "not on a Nexus mount"),
        ("snapshot create project/.snapshots/base new", "snapshot"),
        ("snapshot auto project --every 1d --keep 1h", "--keep"),
        ("snapshot rm spare unknown", "unknown"),
        ("snapshot rm spare base", "depends on it"),
        ("branch create project new --from unknown", "unknown"),
        ("branch create project/sub new --from base", "another directory"),
        ("branch create project new --at project", "not empty"),
        ("branch create project new --at project/a", "not a directory"),
        ("branch create project new --at ../try", "already mounted"),
        ("branch create project new --at ../try/inner", "outside that mount"),
        ("branch mount unknown ../unknown", "no branch named unknown"),
        ("branch rm idle unknown", "no branch named unknown"),
        ("branch rm idle try", "try is in use"),
        ("place ../try", "in the branch"),
        ("place project/.snapshots/base/a", "in a snapshot"),
    ] {
        fixture.refuses(line, message)?;
    }
    ensure!(state()? == before, "{before:?} became {:?}", state()?);
    has_content(&idle.join("a"), "one\n")?;
    for name in ["again", "unknown", "try/inner"] {
        fails_with(Errno::NOENT, fs::metadata(fixture.outside(name)))?;
    }
    drop(open);
    fixture.finish()
}

fn read_only(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fixture.ok("snapshot create project base")?;
    fixture.ok("branch create project try")?;
    fixture.root = fixture.add_mount("view", "ro")?;
    for line in [
        "snapshot create project new",
        "snapshot rm base",
        "snapshot restore base",
        "snapshot auto project --every 1h --keep 1d",
        "branch create project new",
        "branch rm try",
        "merge try",
    ] {
        fixture.refuses(line, "read-only")?;
    }
    ensure!(fixture.ok("snapshot ls")?.contains("base"), "no listing");
    fixture.ok("branch mount try ../try")?;
    fails_with(Errno::ROFS, fs::write(fixture.outside("try/a"), ""))?;
    fixture.finish()
}

fn bucket(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "server")?;
    let server = Server::start(lab, &scratch)?;
    let mut fixture = Fixture::with(lab, |mount| server.credentials(mount))?;
    fixture.add_mount("further", "")?;
    fs::create_dir(fixture.project.join("bucket"))?;
    fixture.ok(&format!("attach --endpoint {} {} project/bucket", server.endpoint(), server.url("shared")))?;
    for dir in ["project/bucket", "../further/project/bucket"] {
        fixture.refuses(&format!("snapshot create {dir}"), "attached bucket")?;
        fixture.refuses(&format!("branch create {dir} try"), "attached bucket")?;
    }
    for (line, warns) in [("a --write project", true), ("b --write project --read project/bucket", false)] {
        let ended = fixture.command(format!("agent add {line}").split(' ')).run()?;
        ensure!(ended.code == 0 && ended.err.contains("undo cannot take changes back") == warns, "{line}: {ended:?}");
    }
    fixture.ok("snapshot create project around")?;
    has_names(&fixture.project.join(".snapshots/around/bucket"), &[])?;
    fixture.ok("detach project/bucket")?;
    fixture.finish()
}

fn automatic(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let set = fixture.json("snapshot auto project --every 1s --keep 2s")?;
    ensure!(set[0]["every_sec"] == 1 && set[0]["keep_sec"] == 2 && set == fixture.json("snapshot auto")?, "{set}");
    let listed = fixture.json("snapshot ls")?;
    ensure!(listed[0]["kind"] == "automatic" && listed[0]["expires"].is_i64(), "{listed}");
    let first = fixture.project.join(".snapshots").join(listed[0]["name"].as_str().unwrap_or_default());
    has_content(&first.join("a"), "one\n")?;
    fs::write(fixture.project.join("a"), "later\n")?;
    wait_until("a later snapshot has replaced the first", Duration::from_secs(30), || {
        let mut listed = fs::read_dir(fixture.project.join(".snapshots")).into_iter().flatten().flatten();
        Ok(!first.exists() && listed.any(|entry| has_content(&entry.path().join("a"), "later\n").is_ok()))
    })?;
    ensure!(fixture.json("snapshot auto project --off")? == json!([]), "the schedule remains");
    fixture.finish()
}

fn several_schedules(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let count = |line: &str| -> Check<usize> { Ok(fixture.json(line)?.as_array().map_or(0, Vec::len)) };
    let times_of = |lifetime: i64| -> Check<Vec<i64>> {
        let mut times = Vec::new();
        for snapshot in fixture.json("snapshot ls")?.as_array().into_iter().flatten() {
            times.extend(snapshot["created"].as_i64().filter(|created| snapshot["expires"] == created + lifetime));
        }
        Ok(times)
    };
    fixture.ok("snapshot auto project --every 1s --keep 1m")?;
    fixture.ok("snapshot auto project --every 3s --keep 2m --add")?;
    ensure!(count("snapshot auto project --every 3s --keep 1h --add")? == 2, "an interval has two schedules");
    fixture.refuses("snapshot auto project --every 2s --keep 30d --add", "the limit is")?;
    fixture.refuses("snapshot auto project --every 1s --keep 1h --add", "without --add")?;
    // Both pass to the directory's successor.
    fs::remove_dir_all(&fixture.project)?;
    fs::create_dir(&fixture.project)?;
    wait_until("both have taken snapshots", Duration::from_secs(60), || {
        Ok(times_of(3600)?.len() >= 3 && times_of(60)?.len() >= 3)
    })?;
    let lasting = times_of(3600)?;
    ensure!(lasting.is_sorted_by(|earlier, later| later - earlier >= 3), "{lasting:?}");
    ensure!(count("snapshot auto project --every 1s --keep 1m")? == 1, "the added schedule was not replaced");
    fixture.ok("snapshot auto project --every 1d --keep 30d --add")?;
    ensure!(count("snapshot auto project --off")? == 0, "a schedule remains");
    fixture.finish()
}

/// Overwrites a file of 1 MiB, and takes an automatic snapshot by setting the schedule again.
fn rebuild(fixture: &Fixture, round: u8, flags: &str) -> Check {
    fs::write(fixture.project.join("output"), vec![round; 1 << 20])?;
    fixture.ok(&format!("snapshot auto project {flags}")).map(drop)
}

fn snapshot_names(fixture: &Fixture) -> Check<Vec<String>> {
    Ok(column(&fixture.json("snapshot ls")?, "name"))
}

fn used_once(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let image = fixture.project.join("image");
    fs::write(&image, vec![1; 4 << 20])?;
    fixture.ok("snapshot create project before")?;
    // This pins a whole extent, nearly all of which stays in the file.
    fs::File::options().write(true).open(&image)?.set_len((4 << 20) - 1)?;
    wait_until("shared bytes count once", Duration::from_secs(30), || {
        let status = fixture.ok("status .")?;
        Ok(status.contains(" 4 MiB in ") || status.contains(" 4.0 MiB in "))
    })?;
    fixture.finish()
}

fn max_size(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let held = || -> Check<_> { Ok(fixture.json("status .")?[0]["running"]["snapshots"]["held_bytes"].clone()) };
    fixture.ok("snapshot create project manual")?;
    for round in 0..5 {
        rebuild(&fixture, round, "--every 1h --keep 1d")?;
        // Two snapshots share each version, so that none holds anything alone.
        fixture.ok("snapshot auto project --every 1h --keep 1d")?;
    }
    wait_until("four old versions are counted", Duration::from_secs(30), || Ok(held()? == 4 << 20))?;
    let status = fixture.ok("status .")?;
    ensure!(status.contains("4 MiB held by 11 snapshots"), "{status}");

    let before = snapshot_names(&fixture)?;
    let set = fixture.json("snapshot auto project --every 1h --keep 1d --max-size 2M")?;
    ensure!(set[0]["max_size_bytes"] == 2 << 20, "{set}");
    wait_until("two old versions are left", Duration::from_secs(30), || Ok(held()? == 2 << 20))?;
    let after = snapshot_names(&fixture)?;
    ensure!(after[0] == "manual" && after[1..7] == before[5..], "{before:?} became {after:?}");
    fixture.finish()
}

fn keep_at_least(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let flags = "--every 1h --keep 1h --max-size 1K --keep-at-least 3";
    (0..5).try_for_each(|round| rebuild(&fixture, round, flags))?;
    wait_until("three are left", Duration::from_secs(30), || Ok(snapshot_names(&fixture)?.len() <= 3))?;
    let kept = snapshot_names(&fixture)?;
    let oldest = fs::read(fixture.project.join(".snapshots").join(&kept[0]).join("output"))?;
    ensure!(kept.len() == 3 && oldest[0] == 2, "{kept:?} are not the newest three");
    fixture.ok("snapshot auto project --off")?;

    fixture.ok("snapshot auto project/sub --every 1s --keep 1s --keep-at-least 3")?;
    wait_until("a snapshot has outlived --keep", Duration::from_secs(30), || {
        // This removes what has expired.
        fixture.ok("gc")?;
        let listed = fixture.json("snapshot ls project/sub")?;
        Ok(listed.as_array().is_some_and(|all| all.len() == 3) && listed[0]["age_sec"].as_u64() >= Some(2))
    })?;
    fixture.refuses("snapshot auto project --every 1h --keep 1d --keep-at-least 20000", "--keep-at-least")?;
    fixture.finish()
}
