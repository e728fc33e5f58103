//! [`Filter`]: the paths that a diff or merge covers.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;

use nexus_history::rules::filter::Scope;
use nexus_history::rules::path::{ancestors, file_name, is_within};
use nexus_history::rules::runnable::{Candidate, Role};
use nexus_history::rules::units::stem;
use nexus_history::rules::{Files, MemoryFiles};
use nexus_history::{ExcludesFile, PathFilter};
use nexus_kernel::Result;
use nexus_kernel::util::cold::ColdCollect;

use super::file::{File, is_dir};
use super::steps::{Changes, Step, Steps, base_of, target_of};
use crate::disk::{shown_path, split};
use crate::record::Renamed;
use crate::scopes::{Scopes, holds_rules};
use crate::tree::Tree;

/// A larger index is not read.
const MAX_RULES_BYTES: u64 = 64 << 20;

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

/// What a filter has taken out of some changes.
pub(crate) struct Filtered {
    pub hidden: Steps,
    /// The outermost ignored paths that had any change.
    pub left_out: Vec<PathBuf>,
    pub scopes: Scopes,
    /// The ignored files that their owner may run.
    pub runnable: Vec<Candidate>,
}

impl Filter {
    /// Whether the changes of a path can make a difference. Ignore rules may be anywhere.
    pub(crate) fn may_need(&self, path: &[u8]) -> bool {
        let is_related =
            |named: &Vec<u8>| is_within(path, named) || is_within(named, path) || stem(path) == stem(named);
        !self.all || self.paths.is_empty() || self.paths.iter().any(is_related)
    }

    /// Removes the steps that are not covered. They lead from an earlier state to that of `tree`.
    pub(crate) fn apply(&self, changes: &mut Changes, tree: &Tree) -> Result<Filtered> {
        let excludes_file = Some(ExcludesFile { rules: self.user_rules.clone(), is_of_repository: true });
        let request = PathFilter { paths: Vec::new(), exclude: self.exclude.clone(), all: self.all, excludes_file };
        let mut scopes = Scopes::new(&tree.project(), &request, self.paths.clone(), earlier_rules(changes, tree))?;
        let mut ignored = HashMap::new();
        let mut covered = BTreeSet::new();
        for (path, steps) in &changes.steps {
            let (side, file) = match target_of(steps) {
                Some(new) => (changes.targets(tree), Some(new)),
                None => (changes.bases(tree), base_of(steps)),
            };
            match scopes.of(&side as &dyn Files, path, file.is_some_and(File::is_dir))? {
                scope if scope.is_selected() => drop(covered.insert(path.clone())),
                Scope::Ignored { top_len } => drop(ignored.insert(&**path, top_len)),
                _ => {}
            }
        }
        if tree.branch.is_some() {
            keep_renames_whole(changes, &ignored, &mut covered);
        }
        ignored.retain(|path, _| !covered.contains(*path));
        let mut left_out = BTreeSet::new();
        let mut runnable = Vec::new();
        for (path, top_len) in ignored {
            if let Some(new) = target_of(changes.of(path))
                && let Some(role) = Role::of(path, new.version.kind(), new.version.mode)
            {
                let is_new = base_of(changes.of(path)).is_none();
                runnable.push(Candidate { path: path.to_vec(), top_len, role, is_new });
            }
            let top = path.get(..top_len).unwrap_or(path);
            if !left_out.contains(top) && changes.of(path).iter().any(Step::is_change) {
                left_out.insert(top.to_vec());
            }
        }
        // A covered file needs the new directories above it.
        let is_new = |dir: &&[u8]| changes.of(dir).iter().any(|step| is_dir(&step.target) && !is_dir(&step.base));
        let above = covered.iter().flat_map(|path| ancestors(path)).map(|(dir, _)| dir).filter(is_new);
        covered.extend(above.map(<[u8]>::to_vec).cold_collect::<BTreeSet<_>>());
        let hidden = changes.steps.extract_if(.., |path, _| !covered.contains(path)).collect();
        // The other directories have been compared in full, and need not be again.
        runnable.retain(|file| file.path.get(..file.top_len).is_some_and(|top| left_out.contains(top)));
        let left_out = left_out.iter().map(|path| shown_path(path, tree.host.repository())).collect();
        Ok(Filtered { hidden, left_out, scopes, runnable })
    }
}

/// Covers both paths or neither of a file that a renamed directory takes under an ignore rule, or out of one. Half of the
/// rename would delete the file, or add a stale copy of it. What is not covered moves with its directory.
fn keep_renames_whole(changes: &Changes, ignored: &HashMap<&[u8], usize>, covered: &mut BTreeSet<Vec<u8>>) {
    // The renames that take place, by their old paths. Parents come first.
    let mut whole = HashMap::<&[u8], &[u8]>::new();
    for Renamed { from, to } in changes.renames.iter().filter(|renamed| target_of(changes.of(&renamed.from)).is_none())
    {
        let is_carried = whole.get(split(from).0) == Some(&split(to).0) && file_name(from) == file_name(to);
        if is_carried && ignored.contains_key(&**to) {
            covered.remove(from);
        } else if is_carried && covered.contains(to) && ignored.contains_key(&**from) {
            covered.insert(from.clone());
        } else if !covered.contains(from) || !covered.contains(to) {
            continue;
        }
        whole.insert(from, to);
    }
}

/// Returns the ignore rules as they were before the changes. For a branch that is its start, whatever has been merged.
fn earlier_rules(changes: &Changes, tree: &Tree) -> MemoryFiles {
    let mut rules = MemoryFiles::default();
    for (path, steps) in changes.steps.iter().filter(|(path, _)| holds_rules(path)) {
        let at_start = tree.branch.as_ref().and_then(|branch| {
            let state = branch.state();
            let record = &state.journal.record;
            Some(File::recorded(&branch.store, record, record.paths.get(path)?.first()?.found.as_ref()?))
        });
        let content = at_start.as_ref().or(base_of(steps)).and_then(|file| file.bytes(MAX_RULES_BYTES));
        rules.0.extend(content.map(|content| (path.clone(), content)));
    }
    rules
}
