//! Predicts where a merge puts entries after directories have moved, from the commands that each side ran.
//!
//! An entry stays in its directory, and a directory goes where a side has moved it. Suppose that ours runs `mv src lib`
//! and theirs `mv doc src/doc`. Their `src/doc/f` is in `doc`, which they have put in `src`, which we have renamed. So it
//! ends up at `lib/doc/f`. The rule is in docs/internals/merge.md.

use super::*;

/// Where one side has each directory of the merge base, by its path in the base.
#[derive(Clone)]
pub struct Locations(BTreeMap<String, String>);

/// Returns the directory and the name of a path.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Returns the rest of a path that is at or below `dir`, with its leading slash.
fn below<'a>(path: &'a str, dir: &str) -> Option<&'a str> {
    path.strip_prefix(dir).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Locations {
    fn unmoved(base: &AnyDir) -> Locations {
        let dirs = base.walk().into_iter().filter(|(_, attr)| attr.inode.is_dir());
        Locations(dirs.map(|(path, _)| (path.clone(), path)).collect())
    }

    /// Records a command of [`Dir::run`] that has succeeded.
    pub fn record(&mut self, command: &str) {
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["rm", removed] => self.0.retain(|_, path| below(path, removed).is_none()),
            ["mv", from, to] => {
                for path in self.0.values_mut() {
                    if let Some(rest) = below(path, from) {
                        *path = format!("{to}{rest}");
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the base's path of the directory that is now at `path`.
    fn origin(&self, path: &str) -> Option<&str> {
        self.0.iter().find(|(_, now)| *now == path).map(|(base, _)| base.as_str())
    }

    /// Returns the path of a directory of the base if it has another name or parent, not just a parent that has moved.
    fn moved_to(&self, base: &str) -> Option<&str> {
        let path = self.0.get(base)?;
        let (parent, name) = split(base);
        let parent = self.0.get(parent).map_or(parent, String::as_str);
        (path != base && split(path) != (parent, name)).then_some(path.as_str())
    }
}

/// What both sides have done with the directories of the merge base.
pub struct DirectoryMoves {
    pub ours: Locations,
    pub theirs: Locations,
}

impl DirectoryMoves {
    pub fn new(base: &AnyDir) -> DirectoryMoves {
        let unmoved = Locations::unmoved(base);
        DirectoryMoves { ours: unmoved.clone(), theirs: unmoved }
    }

    /// Returns where the merge puts the entry that `side` has at `path`, or `None` if the moves form a cycle.
    pub fn merged_path<'a>(&'a self, mut side: Side, mut path: &'a str) -> Option<String> {
        let mut names = Vec::new();
        let mut visited = Vec::new();
        while !path.is_empty() {
            let locations = if side == Side::Ours { &self.ours } else { &self.theirs };
            if let Some(base) = locations.origin(path) {
                if visited.contains(&base) {
                    return None;
                }
                visited.push(base);
                if let Some(moved) = self.theirs.moved_to(base) {
                    (side, path) = (Side::Theirs, moved);
                } else if let Some(moved) = self.ours.moved_to(base) {
                    (side, path) = (Side::Ours, moved);
                }
            }
            let (parent, name) = split(path);
            names.push(name);
            path = parent;
        }
        names.reverse();
        Some(names.join("/"))
    }

    /// Returns the moves that remain after a merge in which theirs wins. The branch is the new base, and lacks our moves.
    pub fn after_merge(&self, dir: &AnyDir, branch: &AnyDir) -> DirectoryMoves {
        let mut next = DirectoryMoves::new(branch);
        for (base, ours) in &mut next.ours.0 {
            // Directories at the same path always match, as when a conflict has undone our move.
            if dir.find(base).is_ok_and(|attr| attr.inode.is_dir()) {
                continue;
            }
            if let Some(merged) = self.merged_path(Side::Theirs, base) {
                *ours = merged;
            }
        }
        next
    }
}
