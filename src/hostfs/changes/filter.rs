//! [`Filter`]: the paths that a diff or merge covers.

use std::collections::BTreeSet;
use std::path::PathBuf;

use gix_ignore::glob::Pattern;
use nexus_history::plain::{ancestors, is_within, matches, reported};
use nexus_history::units::{is_journal, stem};

use super::file::{File, is_unchanged};
use super::steps::Steps;
use crate::ignore::Ignore;
use crate::tree::Tree;

/// The default covers everything except `.git` and what git would ignore.
#[derive(Clone, Default)]
pub struct Filter {
    /// Only these files and subtrees, even if they are ignored.
    pub paths: Vec<Vec<u8>>,
    /// Patterns in the syntax of `.gitignore`, without negation.
    pub exclude: Vec<String>,
    /// Also cover `.git` and ignored files.
    pub all: bool,
    /// The content of the user's excludes file.
    pub user_rules: String,
}

impl Filter {
    /// Removes the steps that are not covered, and returns the outermost ignored paths that had any change.
    pub(crate) fn apply(&self, steps: &mut Steps, tree: &Tree) -> Vec<PathBuf> {
        let exclude: Vec<_> =
            self.exclude.iter().filter_map(|glob| Pattern::from_bytes_without_negation(glob.as_bytes())).collect();
        let mut ignore = Ignore::with_user_rules(&self.user_rules);
        let sides =
            |path: &[u8]| steps.get(path).into_iter().flatten().flat_map(|step| step.base.iter().chain(&step.target));
        // Rules that one side has deleted still count.
        let read = |path: &[u8]| tree.read(path).or_else(|| sides(path).find_map(File::text));
        let mut left_out = BTreeSet::new();
        let mut covered = BTreeSet::new();
        for (path, of_path) in steps.iter() {
            let is_dir = sides(path).any(File::is_dir);
            // A journal goes where its database goes.
            let judged = if is_journal(path) && !is_dir { stem(path) } else { path };
            let is_excluded = |path: &[u8], is_dir| exclude.iter().any(|pattern| matches(pattern, path, is_dir));
            let named = self.paths.iter().filter(|named| is_within(path, named) || judged == &named[..]).max();
            if is_excluded(judged, is_dir)
                || ancestors(path).any(|(dir, _)| !dir.is_empty() && is_excluded(dir, true))
                || named.is_none() && !self.paths.is_empty()
            {
                continue;
            }
            let ignored = if self.all { None } else { ignore.top(judged, is_dir, &read) };
            match ignored.filter(|top| named.is_none_or(|named| !is_within(named, top))) {
                None => drop(covered.insert(path.clone())),
                Some(top) if left_out.contains(top) => {}
                Some(top) => {
                    let is_change = of_path.iter().any(|step| !is_unchanged(step.base.as_ref(), step.target.as_ref()));
                    left_out.extend(is_change.then(|| top.to_vec()));
                }
            }
        }
        // A covered file needs the new directories above it.
        let is_new = |dir: &&[u8]| {
            steps.get(*dir).is_some_and(|all| all.iter().any(|step| step.target.as_ref().is_some_and(File::is_dir)))
        };
        let above: Vec<_> = covered
            .iter()
            .flat_map(|path| ancestors(path))
            .map(|(dir, _)| dir)
            .filter(is_new)
            .map(<[u8]>::to_vec)
            .collect();
        covered.extend(above);
        steps.retain(|path, _| covered.contains(path));
        left_out.iter().map(|path| reported(path)).collect()
    }
}
