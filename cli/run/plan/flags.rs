//! [`Flags`]: the paths of the host about which the user's flags and profile decide, whatever the preset says.

use std::path::{Path, PathBuf};

use super::paths::{HostPaths, Pattern, classify};
use crate::machine::Machine;
use crate::rules::Rules;

/// Each list has the [`forms`] of its paths.
pub(crate) struct Flags<'a> {
    read: Vec<PathBuf>,
    write: Vec<PathBuf>,
    read_only: Vec<PathBuf>,
    /// A preset's own `hide` counts too, because nothing wins over a guard.
    pub hide: Vec<PathBuf>,
    machine: &'a Machine,
}

/// Where a path is, and if it is a link, where it leads.
pub(super) fn forms(path: &Path, machine: &Machine) -> Vec<PathBuf> {
    let mut forms = Vec::from_iter(machine.resolve_parents(path).map(|resolved| resolved.path));
    forms.extend(machine.canonical(path));
    forms.dedup();
    forms
}

/// Whether showing the canonical `dirs` shows a path. The home directory stays hidden when its parent is shown.
pub(super) fn is_within(path: &Path, dirs: &[PathBuf], machine: &Machine) -> bool {
    if dirs.is_empty() {
        return false;
    }
    let Some(place) = machine.resolve_parents(path).map(|resolved| resolved.path) else { return false };
    let home = machine.home.as_ref().map(|home| machine.canonical_or_same(home)).filter(|home| place.starts_with(home));
    dirs.iter().any(|dir| place.starts_with(dir) && home.as_ref().is_none_or(|home| dir.starts_with(home)))
}

impl<'a> Flags<'a> {
    /// `own` are the rules without the preset's, and `top` is where the view is.
    pub(super) fn new(own: &Rules, host: &HostPaths, top: &Path, machine: &'a Machine) -> Flags<'a> {
        let on_host = |paths: &[PathBuf]| -> Vec<PathBuf> {
            paths.iter().flat_map(|path| forms(path, machine)).filter(|path| !path.starts_with(top)).collect()
        };
        let mut read_only = Vec::new();
        for pattern in &own.read_only {
            if let Ok(Pattern::Host(path)) = classify(pattern, top, machine) {
                read_only.extend(forms(&path, machine));
            }
        }
        Flags { read: on_host(&own.read), write: on_host(&own.write), read_only, hide: on_host(&host.hide), machine }
    }

    /// Whether the command gets the user's own file at a path.
    pub(super) fn shows(&self, path: &Path) -> bool {
        is_within(path, &self.read, self.machine) || is_within(path, &self.write, self.machine)
    }

    pub(super) fn shows_only_to_read(&self, path: &Path) -> bool {
        self.shows(path) && !is_within(path, &self.write, self.machine)
    }

    pub(super) fn hides(&self, path: &Path) -> bool {
        self.covers(&self.hide, path)
    }

    pub(super) fn protects(&self, path: &Path) -> bool {
        self.covers(&self.read_only, path)
    }

    /// Whether a preset must put nothing of its own at a path.
    pub(super) fn decide(&self, path: &Path) -> bool {
        self.shows(path) || self.hides(path)
    }

    /// The paths beneath a directory that must not be changed.
    pub(super) fn protected_in(&self, dir: &Path) -> Vec<PathBuf> {
        let dir = self.machine.canonical_or_same(dir);
        let paths = self.machine.all_canonical(&self.read_only);
        paths.into_iter().filter(|path| path.starts_with(&dir) && !self.hides(path)).collect()
    }

    fn covers(&self, tops: &[PathBuf], path: &Path) -> bool {
        !tops.is_empty() && forms(path, self.machine).iter().any(|form| tops.iter().any(|top| form.starts_with(top)))
    }
}
