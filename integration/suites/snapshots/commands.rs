//! Each command, its JSON output, and its bad input.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use rustix::io::Errno;

use super::fixture::{Fixture, column, fails_with, has_content, has_names};

pub fn cases() -> Vec<Case> {
    vec![Case::new("a snapshot is created, listed, branched and removed", lifecycle)]
}

fn lifecycle(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let further = fixture.add_mount("further", "")?;
    fixture.ok("snapshot create project first")?;
    fs::write(fixture.project.join("a"), "changed\n")?;
    has_content(&further.join("project/.snapshots/first/a"), "one\n")?;
    has_names(&fixture.project.join(".snapshots"), &["first"])?;
    let listed = fixture.json("snapshot ls")?;
    ensure!(column(&listed, "name") == ["first"], "{listed}");
    fixture.refuses("snapshot create project first", "first")?;
    has_content(&fixture.branch(&fixture.project, "try")?.join("a"), "changed\n")?;
    fixture.ok("snapshot rm first")?;
    fails_with(Errno::NOENT, fs::metadata(fixture.project.join(".snapshots")))?;
    fixture.finish()
}
