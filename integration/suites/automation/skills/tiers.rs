//! Which skill an agent gets, and who may change and see each tier.

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;

use super::write_skill;
use crate::services::dir::Dir;
use crate::services::fixture::{Volume, refuses};

const RUN: &str = ".agents/skills/style/scripts/run";

pub fn overriding(lab: &Lab) -> Check {
    let address = ports::address()?;
    let mut volume = Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    let home = Dir(volume.outside("home"));
    volume.root.create(&["team/a", "other/b"])?;
    volume.ok("share team")?;
    volume.all(&["user add bob --level operator", "user add eve --level operator", "user add ann"])?;
    volume.all(&[
        "grant bob owner team",
        "grant bob editor other",
        "grant eve editor other",
        "grant ann owner team",
    ])?;
    volume.all(&["agent add inside --for bob --write team", "agent add outside --for bob --write other"])?;
    volume.ok("agent add own --write .")?;
    let views = [volume.view("agent:inside")?, volume.view("agent:outside")?, volume.view("agent:own")?];
    let get = |expected: [&str; 3]| {
        let found = views.iter().map(|view| view.sh(RUN)).collect::<Check<Vec<_>>>()?;
        ensure!(found == expected, "expected the skills {expected:?}, got {found:?}");
        Ok(())
    };
    let (bob, eve, ann, agent) =
        (volume.token("bob")?, volume.token("eve")?, volume.token("ann")?, volume.token("agent:inside")?);
    let add = |version: &str, flags: &str| {
        write_skill(&home, &format!("{version}/style"), version).map(|folder| format!("skill add {folder} {flags}"))
    };
    let denied = |token: &str, line: &str, why: &str| refuses(volume.with_token(token, line), why);

    let system = add("system", "--system --approve")?;
    denied(&bob, &system, "needs the level admin")?;
    volume.ok(&system)?;
    get(["system"; 3])?;
    denied(&bob, "skill rm style", "needs the level admin")?;

    let zone = add("zone", "--zone team --approve")?;
    denied(&ann, &zone, "needs the level operator")?;
    denied(&eve, &zone, "no such file")?;
    denied(&eve, &add("zone", "--zone .")?, "the right to share")?;
    denied(&bob, &add("zone", "--zone other")?, "not the top of a zone")?;
    volume.with_token(&bob, &zone).ok()?;
    get(["zone", "system", "system"])?;

    volume.with_token(&bob, &add("bob", "--approve")?).ok()?;
    volume.with_token(&ann, &add("ann", "--approve")?).ok()?;
    get(["bob", "bob", "system"])?;
    volume.ok(&add("owner", "--approve")?)?;
    get(["bob", "bob", "owner"])?;

    let draft = add("draft", "--personal")?;
    volume.with_token(&bob, &draft).ok()?;
    for line in [&draft, "skill approve style", "skill rm style"] {
        denied(&agent, line, "an agent cannot")?;
    }
    let shown = volume.with_token(&agent, "skill show style").ok()?;
    ensure!(shown.contains("description: bob") && !shown.contains("draft"), "an agent sees {shown}");
    let listed = volume.with_token(&eve, "skill ls --json").ok()?;
    ensure!(listed.matches("\"name\"").count() == 1 && !listed.contains("/style"), "a stranger sees {listed}");
    denied(&eve, "skill ls --agent inside", "neither you nor one of your agents")?;

    denied(&bob, "skill rm style", "several tiers")?;
    volume.with_token(&bob, "skill rm style --personal").ok()?;
    get(["zone", "system", "owner"])?;
    volume.ok("revoke bob owner team")?;
    get(["system", "system", "owner"])?;

    volume.all(&["user rm ann", "user add ann", "agent add new --for ann --read other"])?;
    volume.prints("skill show style --agent new", &["description: system"])?;
    volume.finish()
}
