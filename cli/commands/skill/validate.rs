//! `nexus-fuse skill validate`: checks folders against the format, without a daemon.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_services::api::RawPath;
use nexus_services::api::skills::{FILE_NAMES, validate};
use serde::Serialize;

use super::folder;
use crate::exit::CommandResult;
use crate::output::{Format, check_status};

const MAX_FILE_BYTES: u64 = 16 << 20;

#[derive(Serialize)]
struct Verdict {
    path: RawPath,
    valid: bool,
    errors: Vec<String>,
    /// Why `skill add` would refuse a valid skill.
    warning: Option<String>,
}

pub(super) fn run(dirs: &[PathBuf], format: Format) -> CommandResult {
    let verdict = |typed: &PathBuf| {
        let (warning, errors) = check(typed).map_or_else(|errors| (None, errors), |warning| (warning, Vec::new()));
        Verdict { path: RawPath(typed.clone()), valid: errors.is_empty(), errors, warning }
    };
    let verdicts: Vec<_> = dirs.iter().map(verdict).collect();
    let lines = verdicts.iter().flat_map(|Verdict { path, valid, errors, warning }| match warning {
        _ if !valid => errors.clone(),
        Some(warning) => vec![format!("{}: valid, but it cannot be added: {warning}", printable(&path.0))],
        None => vec![format!("{}: valid", printable(&path.0))],
    });
    format
        .print(&lines.collect::<Vec<_>>(), &verdicts)
        .map(|_| check_status(verdicts.iter().all(|verdict| verdict.valid)))
}

/// Returns the warning about a valid skill, or the errors of an invalid one.
fn check(typed: &Path) -> Result<Option<String>, Vec<String>> {
    let dir = folder::locate(typed).map_err(|error| vec![error.to_string()])?;
    let shown = if typed.is_dir() { typed } else { typed.parent().unwrap_or(typed) };
    let file = FILE_NAMES.map(|name| shown.join(name)).into_iter().find(|file| file.is_file());
    let file = file.ok_or_else(|| vec![format!("{} has no SKILL.md", printable(shown))])?;
    let content = read(&file).map_err(|error| vec![format!("cannot read {}: {error}", printable(&file))])?;
    match validate(&dir, &content) {
        Ok(_) => Ok(folder::read(&dir).err().map(|error| error.to_string())),
        Err(problems) => Err(problems.iter().map(|problem| problem.in_file(&file)).collect()),
    }
}

fn read(file: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let size = std::fs::File::open(file)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut content)?;
    if size as u64 > MAX_FILE_BYTES {
        Err(io::Error::from(error!(LimitExceeded, "it has more than 16 MiB")))
    } else {
        Ok(content)
    }
}
