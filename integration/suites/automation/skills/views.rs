//! The files of skills in views, runs, jobs and remote mounts.

use std::fs;
use std::io::Read;

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use rustix::io::Errno;

use super::write_skill;
use crate::services::dir::{Dir, fails_with};
use crate::services::fixture::Volume;

const RUN: &str = ".agents/skills/claims/scripts/run";

fn runs(view: &Dir, version: &str) -> Check {
    let output = view.sh(RUN)?;
    ensure!(output == version, "expected the skill {version}, got {output:?}");
    Ok(())
}

/// Adds a version, and returns it as `NAME@DIGEST`.
fn add(volume: &Volume, version: &str) -> Check<String> {
    let skill = volume.json(&format!("skill add {}", write_skill(&volume.root, "library/claims", version)?))?;
    let digest = skill.pointer("/pending/digest").and_then(|digest| digest.as_str()?.get(..12));
    Ok(format!("claims@{}", digest.unwrap_or_default()))
}

/// Tries each way to change the skills from a view that may write its top, which has the file `mine`.
fn is_protected(view: &Dir) -> Check {
    let (path, skill) = (|name: &str| view.path(name), ".agents/skills/claims");
    let attempts = [
        ("write", view.open_to_write(RUN).map(drop)),
        ("chmod", fs::set_permissions(path(RUN), fs::metadata(path("mine"))?.permissions())),
        ("unlink", fs::remove_file(path(RUN))),
        ("create", fs::write(path(skill).join("new"), "")),
        ("mkdir", fs::create_dir(path(".agents/skills/new"))),
        ("symlink", std::os::unix::fs::symlink("../../mine", path(".agents/skills/new"))),
        ("link into", view.link("mine", ".agents/skills/new")),
        ("replace", view.rename("mine", RUN)),
        ("move a skill", view.rename(skill, "moved")),
        ("move the skills", view.rename(".agents/skills", "moved")),
        ("move .agents", view.rename(".agents", "moved")),
        ("rmdir", fs::remove_dir(path(".agents/skills"))),
    ];
    attempts.into_iter().try_for_each(|(what, result)| fails_with(Errno::ROFS, result).during(what))?;
    fails_with(Errno::XDEV, view.link(RUN, "linked"))
}

pub fn pinned(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/mine", "library/claims/.git/config"])?;
    volume.all(&["agent add clerk --write app", "user add bob", "grant bob editor app"])?;
    let (whole, app, user) = (volume.view("clerk")?, volume.view("clerk -o subdir=app")?, volume.view("bob")?);
    volume.root.sh("head -c 600K /dev/urandom > library/claims/large")?;
    let first = add(&volume, "v1")?;
    volume.prints("skill ls", &["needs approval"])?;
    volume.prints("skill show claims", &[&first, "scripts/run", "description: v1"])?;
    whole.hides(&[".agents"])?;

    volume.ok(&format!("skill approve {first}"))?;
    whole.lists("", &[".agents", "app"])?;
    whole.hides(&["app/.agents"])?;
    user.hides(&[".agents"])?;
    volume.root.hides(&[".agents"])?;
    app.lists(".agents/skills/claims", &["SKILL.md", "large", "scripts"])?;
    let copy = "cp -r .agents/skills/claims copy && test ! -x copy/SKILL.md && diff -r -x .git copy";
    app.sh(&format!("{copy} {}", volume.root.path("library/claims").display()))?;
    runs(&whole, "v1")?;
    is_protected(&app)?;
    let output = volume.ok(&format!("run --agent clerk -- {}", volume.root.path(RUN).display()))?;
    ensure!(output == "v1", "a run sees {output:?}");

    write_skill(&volume.root, "library/claims", "v2")?;
    volume.prints("skill ls", &["the folder has changed"])?;
    volume.refuses("skill approve claims", "has changed since it was added")?;
    let (second, third) = (add(&volume, "v2")?, add(&volume, "v3")?);
    volume.refuses(&format!("skill approve {second}"), "has no version")?;
    runs(&app, "v1")?;
    let (mut open, mut content) = (app.open(RUN)?, String::new());
    volume.ok(&format!("skill approve {third}"))?;
    runs(&app, "v3")?;
    open.read_to_string(&mut content)?;
    ensure!(content.ends_with("v1\n"), "an open file has changed to {content:?}");
    drop(open);
    volume.prints("log --op admin", &[&format!("skill approve {third}")])?;

    volume.ok("agent suspend clerk")?;
    fails_with(Errno::ACCESS, app.open(RUN))?;
    volume.ok("agent resume clerk")?;
    volume.restart()?;
    let whole = volume.view("clerk")?;
    runs(&whole, "v3")?;
    volume.ok("skill rm claims")?;
    whole.hides(&[".agents"])?;
    volume.finish()
}

pub fn covering(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["mine", ".agents/notes", ".agents/skills/real/SKILL.md", "sub/skills/kept"])?;
    volume.root.sh("cd .agents && touch {1..300}")?;
    volume.all(&["agent add clerk --write .", "agent add blind --write . --hide .agents"])?;
    let (view, blind) = (volume.view("clerk")?, volume.view("blind")?);
    volume.ok(&format!("skill approve {}", add(&volume, "v1")?))?;

    for view in [&view, &blind] {
        view.lists("", &[".agents", "library", "mine", "sub"])?;
        view.lists(".agents/skills", &["claims"])?;
        view.shows(&["sub/skills/kept"])?;
        is_protected(view)?;
    }
    blind.lists(".agents", &["skills"])?;
    blind.hides(&[".agents/notes"])?;
    view.sh("test $(ls .agents | wc -l) = 302 && rm .agents/{1..300} && mv .agents/notes .agents/renamed")?;
    view.lists(".agents", &["renamed", "skills"])?;

    volume.root.sh("mv .agents aside && ln -s aside .agents")?;
    view.lists(".agents/skills", &["claims"])?;
    volume.ok("skill rm claims")?;
    view.lists(".agents/skills", &["real"])?;
    volume.finish()
}

pub fn in_jobs(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/a"])?;
    let first = add(&volume, "v1")?;
    volume.all(&["skill approve claims", "agent add clerk --write app"])?;
    let script = volume.root.path(RUN).display().to_string();
    volume.command(["job", "submit", "--agent", "clerk", "--wait", "--", "sh", "-c", &script]).ok()?;
    volume.prints("job show 1", &[&format!("skills {first}")])?;

    let second = add(&volume, "v2")?;
    volume.ok("skill approve claims")?;
    volume.prints("job rerun 1 --wait", &[&format!("skills {second}")])?;
    volume.ok("skill rm claims")?;
    volume.prints("job rerun 1 --same-context --wait", &[&format!("skills {first}")])?;
    for (job, version) in [(1, "v1"), (2, "v2"), (3, "v1")] {
        volume.prints(&format!("job logs {job}"), &[version])?;
    }
    volume.finish()
}

pub fn remote(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let home = Dir(server.scratch.path().to_owned());
    server.ok("agent add clerk --write /")?;
    let (admin, client) = (server.admin("root")?, server.client(&server.token("agent:clerk")?)?);
    let view = Dir(client.point().to_owned());
    let add = |version| {
        let folder = write_skill(&home, "claims", version)?;
        server.remote_command(&admin, ["skill", "add", &folder, "--system", "--approve"]).ok()
    };
    view.create(&["mine"])?;
    view.hides(&[".agents"])?;
    add("v1")?;
    view.lists("", &[".agents", "mine"])?;
    runs(&view, "v1")?;
    is_protected(&view)?;
    add("v2")?;
    runs(&view, "v2")?;
    server.ok("skill rm claims")?;
    view.hides(&[".agents"])?;
    server.finish([client])
}
