//! Finds the changed files that git ignores and that their owner may run. A review of the diff would miss those.
//!
//! An installation or a build changes thousands, so only the few that are most likely to surprise are named.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nexus_kernel::model::FileKind;

use super::path;
use super::units::GIT;

const MAX_NAMED: usize = 5;
/// The directories whose files are commands, links to commands, or scripts that a shell sources.
const COMMAND_DIRS: [&[u8]; 2] = [b"bin", b".bin"];
/// How the names end of scripts, and of the files that Python runs whenever it starts.
const SCRIPT_ENDINGS: [&str; 6] = [".sh", ".bash", ".zsh", ".fish", ".pth", "customize.py"];
/// How the names end of the files that a program loads as code.
const LIBRARY_ENDINGS: [&str; 11] =
    [".py", ".js", ".mjs", ".cjs", ".rb", ".php", ".pm", ".lua", ".jar", ".so", ".node"];

/// How a file comes to run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    Command,
    Library,
}

impl Role {
    /// Returns `None` for a file that does not run, or is in a git directory.
    pub fn of(path: &[u8], kind: FileKind, mode: u32) -> Option<Role> {
        if !matches!(kind, FileKind::Regular | FileKind::Symlink) || path::names(path).any(|name| name == GIT) {
            return None;
        }
        let ends_with = |ending: &&str| path.ends_with(ending.as_bytes());
        let (dir, _) = path::ancestors(path).next()?;
        let is_executable = kind == FileKind::Regular && mode & 0o111 != 0;
        if is_executable || COMMAND_DIRS.contains(&path::file_name(dir)) || SCRIPT_ENDINGS.iter().any(ends_with) {
            return Some(Role::Command);
        }
        LIBRARY_ENDINGS.iter().any(ends_with).then_some(Role::Library)
    }
}

/// An ignored file that may have changed.
pub struct Candidate {
    pub path: Vec<u8>,
    /// The length of the outermost ignored path at or above it.
    pub top_len: usize,
    pub role: Role,
    pub is_new: bool,
}

impl Candidate {
    /// The lowest comes first. The owner already trusts a file that was there.
    fn rank(&self) -> impl Ord + use<> {
        (self.is_new, self.role, path::names(&self.path).count(), self.path.clone())
    }
}

/// The files to name.
#[derive(Default, Debug)]
pub struct Runnable {
    pub paths: Vec<PathBuf>,
    pub has_more: bool,
}

impl Runnable {
    /// Takes the first of each ignored directory, then the second, and so on, so that a build does not crowd out the
    /// rest. `differs` compares a file that is not new with its old version.
    pub fn choose(mut candidates: Vec<Candidate>, differs: impl Fn(&[u8]) -> bool) -> Runnable {
        candidates.sort_by_cached_key(Candidate::rank);
        let mut by_top = BTreeMap::<_, Vec<_>>::new();
        for candidate in &candidates {
            by_top.entry(candidate.path.get(..candidate.top_len)).or_default().push(candidate);
        }
        let mut chosen = Vec::new();
        for all in by_top.into_values() {
            let changed = all.into_iter().filter(|one| one.is_new || differs(&one.path));
            chosen.extend(changed.take(MAX_NAMED + 1).enumerate());
        }
        chosen.sort_by_cached_key(|(round, one)| (*round, one.rank()));
        let paths = chosen.iter().take(MAX_NAMED).map(|(_, one)| path::reported(&one.path)).collect();
        Runnable { paths, has_more: chosen.len() > MAX_NAMED }
    }
}
