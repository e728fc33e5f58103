//! [`Filter`]: decides by path which entries take part in a diff, merge or restore.

use std::collections::HashMap;
use std::sync::Arc;

use gix_ignore::glob::pattern::Case;
use gix_ignore::glob::{Pattern, wildmatch};
use nexus_kernel::Result;
use parking_lot::Mutex;

use super::path;
use super::types::PathFilter;
use super::view::View;
use crate::error::Error;

/// How the filter treats an entry. Everything below a hidden entry is hidden for the same reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Takes part.
    Selected,
    /// Takes part although it is ignored, because the user named it or a directory above it.
    Forced,
    /// A directory on the way to a named path. It is created if needed, and otherwise left alone.
    Ancestor { ignored: bool },
    /// Hidden: outside the named paths.
    Unselected,
    /// Hidden by `--exclude`.
    Excluded,
    /// Hidden: `.git` or ignored. The first `top_len` bytes of the path name the top-most ignored entry.
    Ignored { top_len: usize },
    /// Hidden: a zone or an attached bucket.
    Mounted,
}

impl Scope {
    pub fn is_selected(self) -> bool {
        matches!(self, Scope::Selected | Scope::Forced)
    }

    pub fn is_visible(self) -> bool {
        self.is_selected() || matches!(self, Scope::Ancestor { .. })
    }
}

/// Says whether a file that is no directory takes part, given its inode and its path.
pub type Shows = Arc<dyn Fn(nexus_kernel::Ino, &[u8]) -> Result<bool> + Send + Sync>;

/// A checked [`PathFilter`]. The default selects everything.
#[derive(Default)]
pub struct Filter {
    /// Empty if everything is selected.
    paths: Vec<Vec<u8>>,
    exclude: Vec<Pattern>,
    ignore: Option<IgnoreFiles>,
    mount_points: Vec<Vec<u8>>,
    /// What it does not show counts as excluded.
    pub shows: Option<Shows>,
}

impl Filter {
    /// Checks `request` against the two sides. `mount_points` are the paths of zones and attached buckets.
    pub fn new(
        request: &PathFilter,
        old: &View,
        new: &View,
        mount_points: Vec<Vec<u8>>,
    ) -> crate::error::Result<Filter> {
        let mut paths = Vec::new();
        for given in &request.paths {
            let refuse = |problem| Error::setting(format!("path {}", path::quoted(given)), problem);
            let parsed = path::parse(given)
                .ok_or_else(|| refuse("expected a path relative to the top directory, without \"..\""))?;
            if mount_points.iter().any(|mount_point| path::is_within(&parsed, mount_point)) {
                return Err(refuse("it is in another zone or an attached bucket, which snapshots do not cover"));
            }
            let find = |view: &View| {
                let what = || format!("look up {}", path::quoted(given));
                view.resolve(&parsed).map_err(|error| Error::Kernel { what: what(), error })
            };
            if find(old)?.is_none() && find(new)?.is_none() {
                return Err(refuse("no such file or directory on either side"));
            }
            paths.push(parsed);
        }
        let exclude = request.exclude.iter().map(|glob| {
            Pattern::from_bytes_without_negation(glob.as_bytes())
                .ok_or_else(|| Error::setting("--exclude", "the pattern is empty: expected a glob such as \"*.log\""))
        });
        let ignore = (!request.all).then(|| IgnoreFiles { views: [new.clone(), old.clone()], rules: Mutex::default() });
        Ok(Filter { paths, exclude: exclude.collect::<crate::error::Result<_>>()?, ignore, mount_points, shows: None })
    }

    pub fn root_scope(&self) -> Scope {
        if self.paths.is_empty() || self.is_named(b"") { Scope::Selected } else { Scope::Ancestor { ignored: false } }
    }

    /// Returns the scope of the entry at `path`, given that of its directory.
    pub fn scope(&self, parent: Scope, path: &[u8], is_dir: bool) -> Result<Scope> {
        if self.mount_points.iter().any(|mount_point| mount_point == path) {
            return Ok(Scope::Mounted);
        }
        if !parent.is_visible() {
            return Ok(parent);
        }
        let is_named = self.is_named(path);
        let is_on_the_way = is_dir && self.paths.iter().any(|named| path::is_within(named, path));
        if !parent.is_selected() && !is_named && !is_on_the_way {
            return Ok(match self.is_below_named(path) {
                true => Scope::Ignored { top_len: path.len() },
                false => Scope::Unselected,
            });
        }
        if self.exclude.iter().any(|pattern| matches(pattern, path, is_dir)) {
            return Ok(Scope::Excluded);
        }
        if parent == Scope::Forced {
            return Ok(Scope::Forced);
        }
        let ignored = parent == Scope::Ancestor { ignored: true }
            || self.ignore.as_ref().map_or(Ok(false), |files| files.ignores(path, is_dir))?;
        Ok(match ignored {
            true if is_named => Scope::Forced,
            false if is_named || parent.is_selected() => Scope::Selected,
            _ if is_on_the_way => Scope::Ancestor { ignored },
            _ => Scope::Ignored { top_len: path.len() },
        })
    }

    /// Returns a mount point at or below `dir`, if there is one.
    pub fn mount_point_within(&self, dir: &[u8]) -> Option<&[u8]> {
        self.mount_points.iter().map(Vec::as_slice).find(|mount_point| path::is_within(mount_point, dir))
    }

    /// Returns the mount points among the named paths.
    pub fn selected_mount_points(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.mount_points.iter().filter(|mount_point| self.paths.is_empty() || self.is_below_named(mount_point))
    }

    fn is_named(&self, path: &[u8]) -> bool {
        self.paths.iter().any(|named| named == path)
    }

    fn is_below_named(&self, path: &[u8]) -> bool {
        self.paths.iter().any(|named| path::is_within(path, named))
    }
}

/// The `.gitignore` files of a tree, read on demand. One set of rules applies to all sides, so that a new rule does
/// not make a file look deleted.
struct IgnoreFiles {
    /// Each file is read from the first of these that has it.
    views: [View; 2],
    /// The rules of each directory, by path.
    rules: Mutex<HashMap<Vec<u8>, Arc<[Pattern]>>>,
}

impl IgnoreFiles {
    fn ignores(&self, path: &[u8], is_dir: bool) -> Result<bool> {
        if path::names(path).last() == Some(b".git") {
            return Ok(true);
        }
        for (dir, rest) in path::ancestors(path) {
            if let Some(rule) = self.rules_of(dir)?.iter().rev().find(|rule| matches(rule, rest, is_dir)) {
                return Ok(!rule.is_negative());
            }
        }
        Ok(false)
    }

    fn rules_of(&self, dir: &[u8]) -> Result<Arc<[Pattern]>> {
        if let Some(rules) = self.rules.lock().get(dir) {
            return Ok(rules.clone());
        }
        let text = self.read(&path::join(dir, b".gitignore"))?.unwrap_or_default();
        let rules: Arc<[Pattern]> = gix_ignore::parse(&text, false).map(|(pattern, ..)| pattern).collect();
        self.rules.lock().insert(dir.to_vec(), rules.clone());
        Ok(rules)
    }

    fn read(&self, path: &[u8]) -> Result<Option<Vec<u8>>> {
        for view in &self.views {
            if let Some(ino) = view.resolve(path)?
                && let Some(inode) = view.inode(ino)?
            {
                return view.text(ino, &inode);
            }
        }
        Ok(None)
    }
}

fn matches(pattern: &Pattern, path: &[u8], is_dir: bool) -> bool {
    let name_start = path.iter().rposition(|byte| *byte == b'/').map(|slash| slash + 1);
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    pattern.matches_repo_relative_path(path.into(), name_start, Some(is_dir), Case::Sensitive, mode)
}
