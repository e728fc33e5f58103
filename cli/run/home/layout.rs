//! [`Layout`]: where each file of a run's home directory goes when the run ends.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_control::RawPath;
use serde::{Deserialize, Serialize};

/// A part of a project's store.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Area {
    /// Work, which the later runs of all presets see. Each branch has its own.
    Files,
    /// The state of tools. It may hold a login, so each preset has its own.
    Dotfiles,
    /// Hooks and settings, which no later run sees.
    Inactive,
}

/// Paths relative to the home directory, each with all that is beneath it.
#[derive(Serialize, Deserialize, Clone, Default)]
pub(crate) struct Subtrees(pub Vec<RawPath>);

impl Subtrees {
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.iter().any(|top| path.starts_with(&top.0))
    }
}

#[derive(Serialize, Deserialize, Clone, Default)]
pub(crate) struct Layout {
    /// The canonical home directory.
    pub home: RawPath,
    pub preset: String,
    pub branch: Option<String>,
    /// The directory around the project, unless that is the home directory itself.
    pub beside: Subtrees,
    pub inactive: Subtrees,
    /// The exceptions to `inactive`.
    pub history: Subtrees,
    /// The inactive paths that a user may have asked the command to change.
    pub settings: Subtrees,
    pub temporary: Subtrees,
    pub logins: Subtrees,
    /// What the user has hidden from this run.
    pub hidden: Subtrees,
    /// Where the user's dotfiles lead, if they are links.
    pub linked_dotfiles: Subtrees,
    /// The absolute directories of `PATH`.
    pub search_path: Vec<RawPath>,
}

/// Whether a relative path starts with a dot.
pub(crate) fn is_dotfile(path: &Path) -> bool {
    path.as_os_str().as_bytes().starts_with(b".")
}

impl Layout {
    /// The area that keeps a path, if any does.
    pub(super) fn area_of(&self, path: &Path) -> Option<Area> {
        if self.temporary.contains(path) || self.logins.contains(path) {
            None
        } else if self.is_inactive(path) {
            Some(Area::Inactive)
        } else if is_dotfile(path) || self.linked_dotfiles.contains(path) {
            Some(Area::Dotfiles)
        } else {
            Some(Area::Files)
        }
    }

    fn is_inactive(&self, path: &Path) -> bool {
        let is_setting = self.inactive.contains(path) && !self.history.contains(path);
        is_setting || self.is_backup_of_login(path) || self.shadows_program(path)
    }

    fn is_backup_of_login(&self, path: &Path) -> bool {
        let suffix = |login: &RawPath| path.as_os_str().as_bytes().strip_prefix(login.0.as_os_str().as_bytes());
        self.logins.0.iter().filter_map(suffix).any(|suffix| suffix.starts_with(b"."))
    }

    /// Whether a later run could start this file in place of one of the user's programs.
    fn shadows_program(&self, path: &Path) -> bool {
        let Some(name) = path.file_name() else { return false };
        self.search_path_at_home().any(|dir| Some(dir) == path.parent())
            && self.search_path.iter().any(|dir| dir.0.join(name).exists())
    }

    fn search_path_at_home(&self) -> impl Iterator<Item = &Path> {
        self.search_path.iter().filter_map(|dir| dir.0.strip_prefix(&self.home.0).ok())
    }

    /// Whether a link at this path would decide what a later run finds at an inactive path or in `PATH`.
    pub(super) fn leads_to_settings(&self, path: &Path) -> bool {
        let inactive = self.inactive.0.iter().map(|top| top.0.as_path());
        inactive.chain(self.search_path_at_home()).any(|guarded| guarded.starts_with(path))
    }

    /// Whether the user should hear that an inactive file has no effect. Agents unpack their own into dot folders.
    pub(super) fn is_users_setting(&self, path: &Path) -> bool {
        let mut below = self.settings.0.iter().filter_map(|top| path.strip_prefix(&top.0).ok());
        below.any(|rest| !is_dotfile(rest))
            || self.inactive.0.iter().any(|top| top.0 == path)
            || self.shadows_program(path)
            || !(is_dotfile(path) || self.linked_dotfiles.contains(path))
    }

    /// The folder of an area, relative to the store.
    pub(crate) fn folder(&self, area: Area) -> PathBuf {
        match (area, &self.branch) {
            (Area::Files, None) => "files".into(),
            (Area::Files, Some(name)) => format!("files@{}", name.replace('%', "%25").replace('/', "%2F")).into(),
            (Area::Dotfiles, _) => Path::new("dotfiles").join(&self.preset),
            (Area::Inactive, _) => Path::new("inactive").join(&self.preset),
        }
    }
}
