//! Searches a directory for anything that a run's rules hide, protect or hold.

use std::collections::HashMap;

use nexus_history::rules::path::join;
use nexus_hostfs::parts::split;
use nexus_kernel::{Error, Result};
use nexus_services::holding::{Effect, PathRules};

use super::Overlay;
use super::secrets::Shown;

impl Overlay {
    /// Returns the first of `paths` that the run cannot simply read and change. They start at the project, and are those
    /// of a directory and of all in it, parents first.
    pub(crate) fn first_guarded(&self, paths: &[&[u8]]) -> Result<Option<Vec<u8>>> {
        let Some((top, inside)) = paths.split_first() else { return Ok(None) };
        let top_in_view = join(&self.project.origin.project(), top);
        let rules = self.project.rules_at(&top_in_view)?;
        // A protected file may be missing now, and be named by git's configuration all the same.
        if !self.is_open_to_run(&rules)?
            || rules.leads_to_guarded()
            || !self.claims.read().paths_within(&top_in_view).is_empty()
        {
            return Ok(Some(top.to_vec()));
        }
        let mut known = HashMap::from([(*top, rules)]);
        for path in inside {
            let (dir, name) = split(path);
            let rules = self.project.guard.inside(known.get(dir).ok_or(Error::Invalid)?, name)?;
            if !self.is_open_to_run(&rules)? {
                return Ok(Some(path.to_vec()));
            }
            known.insert(path, rules);
        }
        Ok(None)
    }

    fn is_open_to_run(&self, rules: &PathRules) -> Result<bool> {
        if !rules.is_readable() || rules.is_secret() || rules.on_write() != Effect::Made {
            return Ok(false);
        }
        if !rules.is_inspected() {
            return Ok(true);
        }
        let _turn = self.enter()?;
        let Some(file) = self.project.real.find(&rules.path())? else { return Ok(true) };
        let verdict = self.secrets.lock().judge(&self.project, &self.blobs, rules, &file.attr)?;
        Ok(matches!(verdict.shown, Shown::Real))
    }
}
