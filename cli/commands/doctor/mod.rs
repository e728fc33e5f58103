//! `nexus-fuse doctor`: checks this machine and its volumes, and says how to fix each finding.

mod apparmor;
mod finding;
mod machine;
mod volume;

use clap::Args;
use serde_json::json;

use self::finding::{Finding, Level};
use crate::args::{VolumeSelector, all_mounts_by_default};
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count, print_lines};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse doctor                # this machine, and all its Nexus mounts
  nexus-fuse doctor /mnt/nexus     # this machine, and one volume
  nexus-fuse doctor --json | jq '.findings[] | select(.level != \"ok\")'

Changes nothing. Exits with 0 if there is no error, 1 if there is one, and 2 if the volume could not
be checked. The checks of the machine apply to the user who runs the command.";

/// Check this machine and its volumes, and print the fix for each finding
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_arg("target", all_mounts_by_default))]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Also exit with 1 if there is a warning
    #[arg(long)]
    strict: bool,
    /// Only print the AppArmor profile that `run` needs on Ubuntu 24.04 and later
    #[arg(long, conflicts_with_all = ["strict", "json"])]
    apparmor_profile: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &DoctorArgs) -> CommandResult {
    if args.apparmor_profile {
        return print_lines(&apparmor::Profile::of_this_program()?.lines());
    }
    // These come first, because one of them forks and so needs a process without threads.
    let mut findings = machine::check();
    findings.extend(volume::check(args.volume.name())?);
    let tolerated = if args.strict { Level::Note } else { Level::Warning };
    let ok = findings.iter().all(|finding| finding.level <= tolerated);
    let _ = args.format.print(&describe(&findings), &json!({ "ok": ok, "findings": findings }))?;
    Ok(check_status(ok))
}

fn describe(findings: &[Finding]) -> Vec<String> {
    let mut lines = Vec::new();
    for group in findings.chunk_by(|one, next| one.volume == next.volume) {
        lines.push(format!("{}:", group.first().and_then(|first| first.volume.as_deref()).unwrap_or("This machine")));
        for Finding { level, check, message, fix, .. } in group {
            let level = match level {
                Level::Ok => "ok",
                Level::Note => "note",
                Level::Warning => "WARNING",
                Level::Error => "ERROR",
            };
            lines.push(format!("  {level:<8} {check:<11} {message}"));
            for (number, line) in fix.iter().flat_map(|fix| fix.lines()).enumerate() {
                lines.push(format!("{:>27} {line}", if number == 0 { "fix:" } else { "" }));
            }
        }
        lines.push(String::new());
    }
    let total = |level, noun| count(findings.iter().filter(|finding| finding.level == level).count() as u64, noun);
    lines.push(format!("{}, {}", total(Level::Error, "error"), total(Level::Warning, "warning")));
    lines
}
