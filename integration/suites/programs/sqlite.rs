//! SQLite: several processes write one database while others read it.

use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// Runs the workload in one of SQLite's journal modes.
pub fn run(lab: &Lab, journal: &str) -> Check {
    let mut target = lab.target("sqlite")?;
    let python = |what: &str| {
        Tool::python(include_str!("sqlite.py"))
            .args([what, journal, lab.scale(lab.shorten("60", "150"), "3000")])
            .arg(target.root().join("database"))
            .timeout_s(600)
            .ok()
    };
    python("write")?;
    python("check")?;
    target.kill_and_remount()?;
    let python = |what: &str| {
        Tool::python(include_str!("sqlite.py")).args([what, journal, "0"]).arg(target.root().join("database")).ok()
    };
    python("check")?;
    target.finish()
}
