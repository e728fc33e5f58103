//! `nexus-fuse fsck`: checks a volume for damage, and optionally repairs it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nexus::Config;
use nexus_client::find;
use nexus_client::values::typed_path;
use nexus_control::{ControlError, calls};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_mount::daemon::logger;
use serde::Serialize;
use serde_json::json;

use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, check_status, count};
use crate::progress::Progress;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse fsck                                   # the default volume
  nexus-fuse fsck --deep /srv/photos                # a data directory, including all content
  nexus-fuse fsck /mnt/nexus                        # a mounted volume, through its daemon
  nexus-fuse fsck --repair --dry-run /srv/photos    # only show what a repair would do
  nexus-fuse fsck --repair /srv/photos

Prints a line for each finding. Exits with 0 if there is no damage, 1 if there is damage, and 2 if
the volume could not be checked. Changes nothing without --repair.

A repair needs the volume unmounted and its stores reachable. It first copies the metastore to
meta/root.redb.before-repair-TIME in the data directory, and logs its actions to repair.log there.
To undo a repair, put the copy back before the next mount.

A repair deletes no content: files without a name go to /lost+found. If part of a file's content
is lost, the rest is kept, reading the lost part returns EIO, the file is listed, and the exit
status is 1. An object that a store has lost can still be put back afterwards; a file of the data
directory must be put back first. A damaged metastore is rebuilt from its local backup and the WAL.";

/// Check a volume for damage, and optionally repair it
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct FsckArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Also read all content and verify its checksums
    #[arg(long)]
    deep: bool,
    /// Repair what can be repaired. The volume must not be mounted
    #[arg(long)]
    repair: bool,
    /// With --repair: only show what would be done
    #[arg(short = 'n', long, requires = "repair")]
    dry_run: bool,
    /// Read this configuration file instead of the default one
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    config: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &FsckArgs) -> CommandResult {
    logger::init(log::LevelFilter::Error);
    let volume = find::to_check(args.volume.name(), args.config.as_deref())?;
    if args.repair {
        return repair(&volume, args);
    }
    let phase = if args.deep { "checking metadata and reading all content" } else { "checking metadata" };
    let check = Progress::during(phase, || check(&volume, args))?;
    let _ = args.format.print(&check.lines(&volume.name()), &check)?;
    Ok(check_status(check.ok))
}

/// The result of a check.
#[derive(Serialize)]
struct Check {
    ok: bool,
    findings: Vec<String>,
    /// A summary of what was checked.
    checked: String,
}

impl Check {
    fn new(findings: Vec<String>, checked: String) -> Check {
        Check { ok: Check::damage(&findings) == 0, findings, checked }
    }

    /// Counts the findings that are not mere notes.
    fn damage(findings: &[String]) -> u64 {
        findings.iter().filter(|finding| !finding.starts_with("note: ")).count() as u64
    }

    fn lines(&self, name: &str) -> Vec<String> {
        let verdict = match Check::damage(&self.findings) {
            0 => "no damage".to_owned(),
            damage => format!("DAMAGED, {}", count(damage, "finding")),
        };
        self.findings.iter().cloned().chain([format!("{name}: {verdict} ({})", self.checked)]).collect()
    }
}

/// Checks through the daemon if there is one, otherwise on the data directory.
fn check(volume: &find::Volume, args: &FsckArgs) -> CodedResult<Check> {
    /// A deep check reads all content in one request.
    const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
    match volume.try_call(calls::check(args.deep), TIMEOUT) {
        Ok(calls::Findings { findings, checked }) => Ok(Check::new(findings, checked)),
        Err(ControlError::NobodyThere(_)) => check_offline(data_dir(volume)?, args),
        Err(error) => Err(error.into()),
    }
}

/// Checks an unmounted volume. Damage that prevents opening it is a finding, not an error.
fn check_offline(data: &Path, args: &FsckArgs) -> CodedResult<Check> {
    match nexus::check::offline(&config(data, args)?, args.deep) {
        Ok(report) => Ok(Check::new(report.findings, report.checked)),
        Err(nexus::Error::Damaged { problem, .. }) => Ok(Check::new(
            vec![format!("damage: {problem}")],
            "the volume cannot be opened, so nothing else was checked".to_owned(),
        )),
        Err(error) => Err(error.into()),
    }
}

/// Repairs an unmounted volume, or shows what a repair would do.
fn repair(volume: &find::Volume, args: &FsckArgs) -> CommandResult {
    let data = data_dir(volume)?;
    let name = volume.name();
    if let Ok(Some(_)) = nexus::data_dir::DataDir::holder(data) {
        return Err(error!(Busy, "{name} is in use").hint("unmount it before repairing it"));
    }
    let config = config(data, args)?;
    if args.dry_run {
        let report = Progress::during("planning repairs", || nexus::repair::dry_run(&config)).map_err(repair_error)?;
        let (mut lines, ok) = (repair_lines(&report, "would be"), report.repairs.is_empty() && report.lossy.is_empty());
        lines.push(format!(
            "{name}: {} would be made; nothing was changed",
            count(report.repairs.len() as u64, "repair")
        ));
        let _ = args
            .format
            .print(&lines, &json!({ "ok": ok, "repairs": report.repairs, "incomplete_files": report.lossy }))?;
        return Ok(check_status(ok));
    }
    let (report, after) =
        Progress::during("repairing", || nexus::repair::repair(&config, args.deep)).map_err(repair_error)?;
    let mut lines = repair_lines(&report, "is");
    let repairs = count(report.repairs.len() as u64, "repair");
    let has_damage = Check::damage(&after.findings) > 0;
    // There is no backup if the metastore was missing, or did not need changing.
    let backup = report.backup.as_ref().filter(|backup| backup.exists()).map(|backup| backup.to_string_lossy());
    lines.push(match &backup {
        Some(backup) => format!("{name}: {repairs}; the previous metadata is saved as {backup}"),
        None if report.backup.is_none() && report.repairs.is_empty() && !has_damage => {
            format!("{name}: nothing needed a repair")
        }
        None => format!("{name}: {repairs}"),
    });
    let after = Check::new(after.findings, after.checked);
    lines.extend(after.lines(&name));
    let ok = after.ok && report.lossy.is_empty();
    let json = json!({
        "ok": ok,
        "repairs": report.repairs,
        "incomplete_files": report.lossy,
        "backup": backup,
        "findings": after.findings,
        "checked": after.checked,
    });
    let _ = args.format.print(&lines, &json)?;
    Ok(check_status(ok))
}

/// Explains why a repair did not start. The usual message for damage recommends `fsck --repair`, so it is replaced.
fn repair_error(error: nexus::Error) -> CodedError {
    match error {
        nexus::Error::Damaged { path, problem } => {
            error!(Damaged, "{}: {problem}. Nothing was changed: --repair cannot fix this damage", path.display())
        }
        other => other.into(),
    }
}

fn repair_lines(report: &nexus::repair::RepairReport, verb: &str) -> Vec<String> {
    let lost = |file| format!("lost: part of {file} {verb} gone, and reading it returns EIO: restore it from a backup");
    report.repairs.iter().map(|line| format!("repair: {line}")).chain(report.lossy.iter().map(lost)).collect()
}

fn data_dir(volume: &find::Volume) -> CodedResult<&Path> {
    volume.data.as_deref().ok_or_else(|| error!(NotFound, "the data directory of {} is unknown", volume.name()))
}

fn config(data: &Path, args: &FsckArgs) -> CodedResult<Config> {
    let settings = nexus::Settings { data: Some(data.to_owned()), ..nexus::Settings::default() };
    Config::load(args.config.as_deref(), settings).map_err(CodedError::from)
}
