//! The names under which an agent files the conversations and answers of a project.

use std::path::{Path, PathBuf};

use super::git_link::GitLink;
use crate::machine::Machine;
use crate::site::Site;

/// Claude Code cuts a longer name here, and appends a hash.
const MAX_SLUG_CHARS: usize = 200;

/// The project, the directory in it where the command starts, and the main worktree if it is a linked one.
pub(super) fn dirs(site: &Site, machine: &Machine) -> Vec<PathBuf> {
    let project = site.project_or_top();
    let mut dirs = vec![project.to_owned()];
    if site.remote().is_some() {
        return dirs;
    }
    dirs.extend(machine.current_dir.clone().filter(|here| here.starts_with(project)));
    // A run could remove the project's `.git`, so a repository further up does not count.
    if let Some(link) = GitLink::at(project, machine)
        && link.is_worktree()
        && link.common.ends_with(".git")
    {
        dirs.extend(link.main().map(Path::to_owned));
    }
    dirs.retain(|dir| machine.home.as_ref().is_none_or(|home| machine.canonical_or_same(home) != *dir));
    dirs.dedup();
    dirs
}

/// A directory as one file name, in the way of Claude Code.
pub(super) fn slug(dir: &Path) -> String {
    let mut slug = String::new();
    let mut hash = 0i32;
    for unit in dir.to_string_lossy().encode_utf16() {
        slug.push(char::from_u32(unit.into()).filter(char::is_ascii_alphanumeric).unwrap_or('-'));
        hash = hash.wrapping_mul(31).wrapping_add(unit.into());
    }
    if slug.len() > MAX_SLUG_CHARS {
        slug.truncate(MAX_SLUG_CHARS);
        slug.push('-');
        let hash = hash.unsigned_abs();
        for place in (0..=hash.max(1).ilog(36)).rev() {
            slug.extend(char::from_digit(hash / 36u32.pow(place) % 36, 36));
        }
    }
    slug
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slug_is_the_one_of_claude_code() {
        assert_eq!(slug("/home/me/my_app.é".as_ref()), "-home-me-my-app--");
        assert_eq!(slug("/dir".repeat(60).as_ref()), "-dir".repeat(50) + "-lamttk");
    }
}
