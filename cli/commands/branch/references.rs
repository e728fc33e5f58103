//! Warns about files of a newly mounted branch that point back at the original, so that work in the branch would
//! change it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_client::find::{self, Volume};
use nexus_control::{BranchStatus, RawPath, Reference, References, calls};
use nexus_mount::mounting::table;

use crate::output::{count, shell_word, warn};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The most lines that name files.
const MAX_LINES: usize = 10;

/// Where a reference leads, worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    Original,
    Repository,
    Volume,
}

/// The paths that tell a branch from what it must leave alone.
struct Sites {
    /// The branch's mount point.
    branch: PathBuf,
    /// The directory that it was made of, under each of its known names.
    original: Vec<PathBuf>,
    /// The volume's other mounts.
    mounts: Vec<PathBuf>,
}

/// Searches a branch if it is mounted, and prints the warnings. `typed` is the original as the user has named it.
pub(super) fn warn_of_references(volume: &Volume, branch: &BranchStatus, typed: Option<&Path>) {
    let Some(point) = branch.mount_point.as_ref().filter(|_| branch.mounted) else { return };
    let original = branch.parent.as_ref().map(|parent| parent.directory.0.clone());
    let mounts = table::mounts().unwrap_or_default().into_iter().filter(|entry| find::is_mount_of(volume, entry));
    let mounts: Vec<_> = mounts.map(|entry| entry.target).filter(|target| *target != point.0).collect();
    let original = original.filter(|dir| mounts.iter().any(|mount| dir.starts_with(mount)));
    let alias = typed.map(logical).filter(|alias| alias.canonicalize().ok() == original && original.is_some());
    let sites = Sites { branch: point.0.clone(), original: original.into_iter().chain(alias).collect(), mounts };

    let dirs = sites.original.iter().chain(&sites.mounts).cloned().map(RawPath).collect();
    let lines = match volume.call_within(calls::find_references(branch.name.clone(), dirs), TIMEOUT) {
        Ok(references) => sites.describe(&references),
        Err(problem) => vec![format!("warning: cannot search the branch for paths of the original: {problem}")],
    };
    lines.iter().for_each(|line| warn(line));
}

/// The absolute path as the shell shows it, with its symbolic links. Tools record that form too.
fn logical(typed: &Path) -> PathBuf {
    PathBuf::from(std::env::var_os("PWD").unwrap_or_default()).join(typed).components().collect()
}

impl Sites {
    fn destination(&self, reference: &Reference) -> Option<Destination> {
        let named = self.branch.join(&reference.file.0).parent()?.join(&reference.target.0);
        let is_in = |dirs: &[PathBuf], path: &Path| dirs.iter().any(|dir| path.starts_with(dir));
        let path = named.canonicalize().ok().or_else(|| find::resolve_parents(&named))?;
        if path.starts_with(&self.branch) {
            None
        } else if is_in(&self.original, &path) || reference.target.0.is_absolute() && is_in(&self.original, &named) {
            Some(Destination::Original)
        } else if reference.is_git {
            Some(Destination::Repository)
        } else {
            is_in(&self.mounts, &path).then_some(Destination::Volume)
        }
    }

    /// One line for each entry at the top of the branch and each destination, and the advice.
    fn describe(&self, references: &References) -> Vec<String> {
        let mut groups = BTreeMap::<_, Vec<&Reference>>::new();
        for reference in &references.found {
            if let Some(destination) = self.destination(reference) {
                groups.entry((destination, reference.file.0.iter().next())).or_default().push(reference);
            }
        }
        let mut lines = Vec::new();
        for ((destination, top), group) in groups.iter().take(MAX_LINES) {
            let Some((Reference { file, target, .. }, others)) = group.split_first() else { continue };
            let place = match destination {
                Destination::Original => "the original",
                Destination::Repository => "a repository or working tree outside the branch",
                Destination::Volume => "the volume outside the branch",
            };
            let mut line = format!("warning: {} points at {place}: {}", file.0.display(), target.0.display());
            if !others.is_empty() {
                let top = Path::new(top.unwrap_or_default()).display();
                line += &format!(" (and {} in {top})", count(others.len() as u64, "more file"));
            }
            lines.push(line);
        }
        let unnamed: usize = groups.values().skip(MAX_LINES).map(Vec::len).sum();
        if unnamed > 0 {
            lines.push(format!("warning: and {}", count(unnamed as u64, "more file")));
        }
        let dir = self.original.first().map_or("DIR".into(), shell_word);
        let run = format!("`nexus-fuse run --branch NAME --write {dir} -- COMMAND` keeps the path");
        if !lines.is_empty() {
            lines.push(format!(
                "programs that follow these paths change files outside the branch: recreate them in the branch, or \
                 note that {run}"
            ));
        }
        if references.is_partial {
            let advice = if lines.is_empty() { format!("; {run}") } else { String::new() };
            lines.push(format!("only a part of this large tree was searched for paths of the original{advice}"));
        }
        lines
    }
}
