//! Runs the functions of a shell script as cases, in a volume and in a tracked directory. `site.sh` has their helpers.

use std::fs;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use super::fixture::{Fixture, write_files};

/// Returns a case in each kind of directory for each function of `script`. `names` have spaces for underscores.
/// Without `--full`, the two kinds take turns.
pub fn in_both(script: &'static str, names: &[&'static str]) -> Vec<Case> {
    let mut cases = Vec::new();
    for (index, &name) in names.iter().enumerate() {
        cases.push(in_volume(script, name).long_if(index.is_multiple_of(2)));
        let tracked = Case::new(format!("{name}, in a tracked directory"), move |lab| run_tracked(lab, script, name));
        cases.push(tracked.long_if(!index.is_multiple_of(2)));
    }
    cases
}

/// Returns a case that runs a function of `script` in a volume, which is also served at `$SERVER`.
pub fn in_volume(script: &'static str, name: &'static str) -> Case {
    Case::new(format!("{name}, in a volume"), move |lab| run_in_volume(lab, script, name))
}

fn run_in_volume(lab: &Lab, script: &str, name: &str) -> Check {
    let address = ports::address()?;
    let fixture = Fixture::with(lab, |mount| mount.with_arguments(&["--serve", &address]))?;
    let tool = prepare(lab, fixture.scratch.path(), script, name)?;
    tool.within(&fixture.project).env("SITE", "volume").env("SERVER", &address).ok()?;
    fixture.finish()
}

fn run_tracked(lab: &Lab, script: &str, name: &str) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "tracked")?;
    let project = scratch.path().join("project");
    write_files(&project, &[("a", "one\n"), ("sub/b", "two\n")])?;
    prepare(lab, scratch.path(), script, name)?.within(&project).env("SITE", "tracked").ok()?;
    Ok(())
}

/// Writes `script` and its helpers to `outside`, and returns the command that runs its function `name`.
fn prepare(lab: &Lab, outside: &Path, script: &str, name: &str) -> Check<Tool> {
    let path = outside.join("cases.sh");
    fs::write(&path, script)?;
    fs::write(outside.join("site.sh"), include_str!("site.sh"))?;
    let tool = Tool::new("bash").arg(path).arg(name.replace(' ', "_"));
    Ok(tool.env("PROGRAM", &lab.binary).env("OUTSIDE", outside))
}
