//! [`Filter`]: decides by path which entries take part in a diff, merge or restore.

use std::sync::Arc;

use gix_ignore::glob::pattern::Case;
use gix_ignore::glob::{Pattern, wildmatch};
use nexus_errors::error;
use nexus_kernel::Result;
use nexus_kernel::model::FileKind;

use super::ignore::{Environment, IgnoreRules, SharedFiles};
use super::{Files, path, units};
use crate::PathFilter;
use crate::error::Error;

/// How the filter treats an entry. Everything below a hidden entry is hidden for the same reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Takes part.
    Selected,
    /// Takes part although it is ignored, because the user named it or a directory above it.
    Forced,
    /// Takes part although it is ignored, because git tracks it or something in it. Its other entries are ignored.
    Tracked,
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
        matches!(self, Scope::Selected | Scope::Forced | Scope::Tracked)
    }

    pub(crate) fn is_visible(self) -> bool {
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
    ignore: Option<IgnoreRules>,
    mount_points: Vec<Vec<u8>>,
    /// What it does not show counts as excluded.
    pub shows: Option<Shows>,
}

impl Filter {
    /// Checks `request` against the two sides. `mount_points` are the paths of zones and attached buckets.
    pub fn new(
        request: &PathFilter,
        old: SharedFiles,
        new: SharedFiles,
        mount_points: Vec<Vec<u8>>,
    ) -> crate::error::Result<Filter> {
        let mut paths = Vec::new();
        for given in &request.paths {
            let refuse = |problem| Error::refused(format!("path {}", path::quoted(given)), problem);
            let parsed = path::parse(given).ok_or_else(|| {
                refuse(error!(InvalidInput, "expected a path relative to the top directory, without \"..\""))
            })?;
            if mount_points.iter().any(|mount_point| path::is_within(&parsed, mount_point)) {
                return Err(refuse(error!(
                    InvalidState,
                    "it is in another zone or an attached bucket, which snapshots do not cover"
                )));
            }
            let find = |side: &SharedFiles| {
                let what = || format!("look up {}", path::quoted(given));
                side.stat(&parsed).map_err(|error| Error::Kernel { what: what(), error })
            };
            if find(&old)?.is_none() && find(&new)?.is_none() {
                return Err(refuse(error!(NotFound, "no such file or directory on either side")));
            }
            paths.push(parsed);
        }
        let ignore = (!request.all).then(|| IgnoreRules::new(old, new, request.excludes_file.as_ref()));
        Ok(Filter { paths, exclude: parse_excludes(&request.exclude)?, ignore, mount_points, shows: None })
    }

    /// Also applies the rules of the repository that the live directory is in.
    pub fn within(mut self, live: Environment) -> Result<Filter> {
        self.ignore = self.ignore.map(|rules| rules.within(live)).transpose()?;
        Ok(self)
    }

    pub fn root_scope(&self) -> Scope {
        if self.paths.is_empty() || self.is_named(b"") { Scope::Selected } else { Scope::Ancestor { ignored: false } }
    }

    /// Selects only these paths, which need not exist.
    pub fn with_paths(self, paths: Vec<Vec<u8>>) -> Filter {
        Filter { paths, ..self }
    }

    /// Returns the scope of the entry at `path` in `side`, given that of its directory. Ignore rules do not reach into a
    /// repository, and a journal takes part if its database does.
    pub fn scope(&self, side: &dyn Files, parent: Scope, path: &[u8], is_dir: bool) -> Result<Scope> {
        let own = self.scope_by_path(parent, path, is_dir)?;
        let Some((dir, name)) = path::ancestors(path).next() else { return Ok(own) };
        if matches!(own, Scope::Ignored { .. }) && parent.is_selected() && units::repository_of(side, dir)?.is_some() {
            return Ok(parent);
        }
        if is_dir || !units::is_journal(name) || matches!(own, Scope::Forced | Scope::Excluded | Scope::Mounted) {
            return Ok(own);
        }
        let main = units::stem(path);
        let follows_database = match side.stat(main)? {
            Some(stat) => stat.kind != FileKind::Directory && units::may_be_database(main, stat.size_bytes),
            // A database that the user names may have left only its journal on this side.
            None => own == Scope::Unselected,
        };
        if !follows_database {
            return Ok(own);
        }
        match self.scope_by_path(parent, main, false)? {
            Scope::Unselected => Ok(own),
            scope => Ok(scope),
        }
    }

    fn scope_by_path(&self, parent: Scope, path: &[u8], is_dir: bool) -> Result<Scope> {
        if self.mount_points.iter().any(|mount_point| mount_point == path) {
            return Ok(Scope::Mounted);
        }
        if !parent.is_visible() {
            return Ok(parent);
        }
        let is_covered = self.paths.is_empty() || self.is_below_named(path);
        let is_on_the_way = is_dir && self.paths.iter().any(|named| path::is_within(named, path));
        if !is_covered && !is_on_the_way {
            return Ok(Scope::Unselected);
        }
        if self.exclude.iter().any(|pattern| matches(pattern, path, is_dir)) {
            return Ok(Scope::Excluded);
        }
        if parent == Scope::Forced {
            return Ok(Scope::Forced);
        }
        let ignored = matches!(parent, Scope::Ancestor { ignored: true } | Scope::Tracked)
            || self.ignore.as_ref().map_or(Ok(false), |rules| rules.ignores(path, is_dir))?;
        let is_tracked = || self.ignore.as_ref().map_or(Ok(false), |rules| rules.tracks(path));
        Ok(match ignored {
            true if self.is_named(path) => Scope::Forced,
            false if is_covered => Scope::Selected,
            true if is_covered && is_tracked()? => Scope::Tracked,
            _ if is_on_the_way => Scope::Ancestor { ignored },
            _ => Scope::Ignored { top_len: path.len() },
        })
    }

    /// Returns which sources of ignore rules could not be read so far, in words for the user.
    pub fn notes(&self) -> Vec<String> {
        self.ignore.as_ref().map(IgnoreRules::notes).unwrap_or_default()
    }

    /// Returns a mount point at or below `dir`, if there is one.
    pub(crate) fn mount_point_within(&self, dir: &[u8]) -> Option<&[u8]> {
        self.mount_points.iter().map(Vec::as_slice).find(|mount_point| path::is_within(mount_point, dir))
    }

    /// Returns the mount points among the named paths.
    pub(crate) fn selected_mount_points(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.mount_points.iter().filter(|mount_point| self.paths.is_empty() || self.is_below_named(mount_point))
    }

    fn is_named(&self, path: &[u8]) -> bool {
        self.paths.iter().any(|named| named == path)
    }

    fn is_below_named(&self, path: &[u8]) -> bool {
        self.paths.iter().any(|named| path::is_within(path, named))
    }
}

/// Parses the patterns of `--exclude`.
pub fn parse_excludes(globs: &[String]) -> crate::error::Result<Vec<Pattern>> {
    let empty = || Error::setting("--exclude", "the pattern is empty: expected a glob such as \"*.log\"");
    globs.iter().map(|glob| Pattern::from_bytes_without_negation(glob.as_bytes()).ok_or_else(empty)).collect()
}

/// Returns whether a pattern of `.gitignore` matches a path from its directory.
pub(super) fn matches(pattern: &Pattern, path: &[u8], is_dir: bool) -> bool {
    let name_start = path.iter().rposition(|byte| *byte == b'/').map(|slash| slash + 1);
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    pattern.matches_repo_relative_path(path.into(), name_start, Some(is_dir), Case::Sensitive, mode)
}
