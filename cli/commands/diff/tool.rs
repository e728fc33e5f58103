//! `nexus-fuse diff --tool`: gives a program two directories, with copies of the old and the new files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, ExitCode};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_client::find::{STEP_TIMEOUT, Volume};
use nexus_control::{ChangeReport, FileSides, RawPath, Reply, RunReply, RunRequest, SnapshotReply, calls};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;

use super::pager::run_in_foreground;
use crate::exit::CommandResult;
use crate::output::{count, warn};
use crate::snapshots::{first_paths, warn_of_left_out};

/// Runs `tool`, which is a command for the shell, on the result of a [`RunRequest::DiffSides`].
pub(super) fn run(tool: &str, volume: &Volume, request: RunRequest) -> CommandResult {
    let dir = tempfile::Builder::new().prefix("nexus-diff-").permissions(Permissions::from_mode(0o700)).tempdir();
    let dir = dir.context("cannot create a temporary directory")?;
    let mut copies = Copies { dirs: ["old", "new"].map(|side| dir.path().join(side)), ..Copies::default() };
    copies.dirs.iter().try_for_each(fs::create_dir)?;
    let mut report = ChangeReport::default();
    volume.stream(&request.into(), STEP_TIMEOUT, &mut |part| {
        match part {
            Reply::Runs { answer: RunReply::Sides(next) } => copies.go_on_to(Some(*next))?,
            Reply::Snapshots { answer: SnapshotReply::Patch(text) } => {
                BASE64_STANDARD.decode_vec(text, &mut copies.texts).or_code(ErrorCode::Protocol)?;
            }
            Reply::Snapshots { answer: SnapshotReply::Report(part) } => report.extend(part),
            other => return Err(calls::unexpected(&other)),
        }
        Ok(())
    })?;
    copies.go_on_to(None)?;
    warn_of_left_out(&report);
    let total = copies.omitted.len() as u64;
    if total > 0 {
        warn(&format!(
            "the tool gets only text files, and lacks {}: {}",
            count(total, "change"),
            first_paths(&copies.omitted, total)
        ));
    }
    if report.changes.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("{tool} \"$@\""), "sh"]).args(&copies.dirs);
    let status = run_in_foreground(&mut shell).context("cannot start the tool")?;
    // With 1, diff(1) and its like say that the files differ.
    if !matches!(status.code(), Some(0 | 1)) {
        return Err(error!(CommandFailed, "the tool {} has failed with {status}", printable(tool)));
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Default)]
struct Copies {
    dirs: [PathBuf; 2],
    /// The file that is arriving, and its two texts.
    file: Option<FileSides>,
    texts: Vec<u8>,
    omitted: Vec<RawPath>,
}

impl Copies {
    /// Writes the file that has arrived. A link becomes a regular file that has its target.
    fn go_on_to(&mut self, next: Option<FileSides>) -> CodedResult<()> {
        let texts = std::mem::take(&mut self.texts);
        let Some(FileSides { change, sizes_bytes }) = std::mem::replace(&mut self.file, next) else { return Ok(()) };
        let Some((old, new)) = sizes_bytes.and_then(|[old_bytes, _]| texts.split_at_checked(old_bytes as usize)) else {
            self.omitted.push(change.path);
            return Ok(());
        };
        let [old_dir, new_dir] = &self.dirs;
        if change.status != "added" {
            write(old_dir, change.old_path.as_ref().map_or(&change.path.0, |old| &old.0), old)?;
        }
        if change.status != "deleted" {
            write(new_dir, &change.path.0, new)?;
        }
        Ok(())
    }
}

fn write(dir: &Path, path: &Path, text: &[u8]) -> CodedResult<()> {
    let mut copy = dir.to_owned();
    for part in path.components() {
        match part {
            // Tools run git, which would obey the run's settings there.
            Component::Normal(name) if name == ".git" => copy.push("_git"),
            Component::Normal(name) => copy.push(name),
            _ => {}
        }
    }
    let written = fs::create_dir_all(copy.parent().unwrap_or(dir)).and_then(|()| fs::write(&copy, text));
    written.with_context(|| format!("cannot copy {}", printable(path)))
}
