//! Agents: their rights, and what fences them.

use std::io::Write;
use std::os::unix::fs::FileExt;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use rustix::io::Errno;

use super::background::Background;
use super::dir::fails_with;
use super::fixture::{Volume, refuses};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("an agent has no more rights than its owner, and a sub-agent no more than its parent", rights),
        Case::new("suspending an agent fences its files, tokens and sub-agents", suspended),
        Case::new("expiry, a new generation and removal fence an agent", ended),
    ]
}

fn rights(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&[
        "app/src/file",
        "app/src/a.key",
        "app/vendor/file",
        "docs/file",
        "other/file",
        "private/file",
    ])?;
    volume.all(&["user add bob", "grant bob editor app", "grant bob viewer docs", "grant bob editor other"])?;
    volume.ok("agent add lead --for bob --write app --read app/vendor --write docs --read private --hide *.key")?;
    let lead = volume.view("agent:lead")?;
    lead.lists("", &["app", "docs"])?;
    lead.create(&["app/src/new"])?;
    lead.protects_file("app/vendor/file")?;
    lead.protects_file("docs/file")?;
    volume.refuses("grant agent:lead editor other", "no grants of its own")?;

    let token = volume.token("agent:lead")?;
    let as_lead = |line: &str| volume.with_token(&token, line);
    refuses(as_lead("agent add wide --write app/vendor"), "cannot write")?;
    refuses(as_lead("agent add wide --read other"), "other")?;
    refuses(as_lead("agent add wide --for bob --read app"), "neither you nor one of your agents")?;
    refuses(as_lead("token create bob"), "neither you nor one of your agents")?;
    as_lead("agent add helper --write app").ok()?;
    let helper = volume.view("agent:helper")?;
    helper.lists("", &["app"])?;
    helper.hides(&["app/src/a.key"])?;
    helper.protects_file("app/vendor/file")?;
    helper.create(&["app/src/by-helper"])?;
    volume.logged(
        "--agent lead --op create",
        &["agent:lead create app/src/new", "agent:helper create app/src/by-helper"],
    )?;

    volume.ok("revoke bob app")?;
    helper.hides(&["app/src/file"])?;
    volume.finish()
}

fn suspended(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/file", "app/unread"])?;
    volume.all(&["agent add lead --write app", "agent add helper --for agent:lead --write app"])?;
    for agent in ["agent:lead", "agent:helper"] {
        let (view, token) = (volume.view(agent)?, volume.token(agent)?);
        let (mut file, unread) = (view.open_to_write("app/file")?, view.open("app/unread")?);
        file.write_all(b"app")?;
        volume.ok("agent suspend lead")?;
        volume.prints("agent show lead", &["suspended"])?;
        fails_with(Errno::ACCESS, view.open("app/file")).during(agent)?;
        fails_with(Errno::ACCESS, file.write(b"late")).during(agent)?;
        fails_with(Errno::ACCESS, unread.read_at(&mut [0], 0)).during(agent)?;
        refuses(volume.with_token(&token, "agent resume lead"), "suspended")?;

        volume.ok("agent resume lead")?;
        view.shows(&["app/file"])?;
        volume.with_token(&token, "whoami").ok()?;
        fails_with(Errno::ACCESS, file.write(b"late")).during(format!("{agent}, resumed"))?;
    }
    volume.finish()
}

fn ended(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/file"])?;
    volume.all(&["service load namespaces", "agent add brief --write app --ttl 5s"])?;
    let (brief, brief_token) = (volume.view("agent:brief")?, volume.token("agent:brief")?);
    let mut brief_file = brief.open_to_write("app/file")?;

    volume.ok("agent add worker --write app")?;
    let script =
        format!("echo started; while cat {} >/dev/null; do sleep 0.05; done", volume.root.path("app/file").display());
    let mut earlier = Background::start(lab, &volume, &["run", "--agent", "worker", "--", "sh", "-c", &script])?;
    earlier.await_text("started")?;
    let view = volume.view("agent:worker")?;
    for ending in ["run --agent worker -- true", "agent rm worker"] {
        let token = volume.token("agent:worker")?;
        let mut file = view.open_to_write("app/file").during(format!("before {ending}"))?;
        volume.ok(ending)?;
        fails_with(Errno::ACCESS, file.write(b"late")).during(ending)?;
        refuses(volume.with_token(&token, "whoami"), "the token is")?;
        earlier.await_text("Permission denied")?;
    }
    drop(earlier);
    volume.ok("agent add worker --write app")?;
    fails_with(Errno::ACCESS, view.open("app/file")).during("the view of a removed agent")?;

    brief.await_error("app/file", Errno::ACCESS)?;
    fails_with(Errno::ACCESS, brief_file.write(b"late"))?;
    drop(brief_file);
    refuses(volume.with_token(&brief_token, "whoami"), "expired")?;
    ensure!(volume.ok("agent show brief")?.contains("expired"), "the agent is not shown as expired");
    volume.root.shows(&["app/file"])?;
    volume.finish()
}
