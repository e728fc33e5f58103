//! Linux's caches show the result of a merge or restore as soon as the command returns, in every mount.

use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::tool::Tool;

use super::fixture::Fixture;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("every mount shows a merge at once", |lab| in_each_mount(lab, "merge")),
        Case::new("every mount shows a restore at once", |lab| in_each_mount(lab, "restore")),
        Case::new("a restore brings back what programs still hold", |lab| in_plain_mount(lab, "held")),
        Case::new("an append after a restore goes to the new end", |lab| in_plain_mount(lab, "append")),
        Case::new("a dirty mapping does not overwrite a restore", |lab| in_plain_mount(lab, "mapping")),
        Case::new("lookups that race with restores leave nothing stale", |lab| in_plain_mount(lab, "race")),
        Case::new("a restore invalidates thousands of cached files", |lab| in_plain_mount(lab, "many")),
    ]
}

/// Runs a test of coherence.py in a new directory `name`, which it watches below each of `roots`.
fn run(lab: &Lab, fixture: &Fixture, (test, name): (&str, &str), roots: &[&Path]) -> Check {
    let tool = Tool::python(include_str!("coherence.py")).arg(test).arg(&lab.binary).arg(fixture.scratch.path());
    let tool = tool.args(roots.iter().map(|root| root.join(name))).within(&fixture.root);
    tool.timeout_s(120).ok().map(drop).during(name)
}

fn in_plain_mount(lab: &Lab, test: &str) -> Check {
    let fixture = Fixture::new(lab)?;
    run(lab, &fixture, (test, "plain"), &[&fixture.root])?;
    fixture.finish()
}

fn in_each_mount(lab: &Lab, test: &str) -> Check {
    let address = ports::address()?;
    let mut fixture = Fixture::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    run(lab, &fixture, (test, "plain"), &[&fixture.root])?;
    run(lab, &fixture, (test, "branch"), &[&fixture.branch(&fixture.project, "parent")?])?;
    fixture.ok("branch rm parent")?;
    let zone = fixture.root.join("zone");
    std::fs::create_dir(&zone)?;
    fixture.ok("share zone")?;
    run(lab, &fixture, (test, "nested"), &[&zone])?;
    let further = fixture.add_mount("further", "")?;
    run(lab, &fixture, (test, "several"), &[&further, &fixture.root])?;
    run(lab, &fixture, (test, "crossed"), &[&further.join("zone"), &zone])?;
    fixture.ok("umount ../further")?;
    fixture.command(["umount"]).arg(&fixture.root).within("/").ok()?;
    fixture.mount.ended()?;
    fixture.mount.check_log()?;
    fixture.mount.fsck()
}
