//! Plans the changes of a git repository by their meaning, where others have worked in it too.
//!
//! Objects are only added, because anybody's commit may need any of them. The index is merged by its entries, and refs
//! one by one, wherever they are stored. A repository that one side has created or deleted is a unit.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::plain::{
    HEAD, INDEX, Index, PACKED_REFS, Refs, ancestors, below, has_only_commits, is_derived, is_within, join, newest_id,
    packed, remove_packed, target, with_dropped, without_added,
};
use nexus_history::units::GIT;
use nexus_history::{ConflictKind, Side};
use nexus_kernel::Result;
use nexus_kernel::util::text::Printable;

use super::file::File;
use super::plan::Plan;
use super::steps::Step;
use super::three_way::Outcome;
use crate::disk::split;

const MAX_FILE_BYTES: u64 = 256 << 20;
const STASH: &[u8] = b"refs/stash";

fn bytes(file: &Option<File>) -> Option<Vec<u8>> {
    file.as_ref()?.bytes(MAX_FILE_BYTES)
}

/// Corrects the outcomes in all repositories. Returns the paths of each one that is a unit.
pub fn plan(plan: &mut Plan<'_>) -> Result<Vec<Vec<Vec<u8>>>> {
    let dirs: BTreeSet<_> = plan.steps.keys().flat_map(|path| ancestors(path).map(|(dir, _)| dir)).collect();
    let has = |dir: &[u8], name: &[u8]| {
        let path = join(dir, name);
        plan.steps.contains_key(&path) || matches!(plan.tree.status(&path), Ok(Some(_)))
    };
    let is_git_dir =
        |dir: &&[u8]| split(dir).1 == GIT || has(dir, HEAD) && (has(dir, b"objects") || has(dir, b"commondir"));
    let git_dirs: Vec<_> = dirs.into_iter().filter(is_git_dir).collect();
    let mut whole: Vec<&[u8]> = Vec::new();
    for dir in git_dirs {
        let lacks_it =
            |step: &Step| [&step.base, &step.target].iter().any(|side| !side.as_ref().is_some_and(File::is_dir));
        if whole.iter().any(|outer| is_within(dir, outer)) {
            continue;
        } else if plan.steps.get(dir).is_some_and(|steps| steps.iter().any(lacks_it)) {
            whole.push(dir);
        } else {
            let mut repository = Repository { plan, dir };
            repository.plan_objects()?;
            repository.plan_index();
            repository.plan_refs()?;
        }
    }
    Ok(whole.into_iter().map(|dir| plan.within(dir)).collect())
}

struct Repository<'a, 'b> {
    plan: &'a mut Plan<'b>,
    dir: &'a [u8],
}

impl Repository<'_, '_> {
    fn path(&self, name: &[u8]) -> Vec<u8> {
        join(self.dir, name)
    }

    fn steps(&self, name: &[u8]) -> &[Step] {
        self.plan.steps.get(&self.path(name)).map_or(&[], Vec::as_slice)
    }

    /// The names in the git directory, at and below `top`, that have a step.
    fn names(&self, top: &[u8]) -> Vec<Vec<u8>> {
        self.plan.within(&self.path(top)).iter().filter_map(|path| below(path, self.dir)).map(<[u8]>::to_vec).collect()
    }

    fn now(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.plan.tree.read(&self.path(name))
    }

    /// Leaves a file as it is, without a conflict.
    fn pass(&mut self, name: &[u8]) {
        if let Some(outcome) = self.plan.outcomes.get_mut(&join(self.dir, name)) {
            *outcome = Outcome { taken: usize::MAX, ..Outcome::unchanged(outcome.now.take()) };
        }
    }

    /// Plans a file's content, or its removal. Returns `false` if something is in the way.
    fn put(&mut self, name: &[u8], content: Option<Vec<u8>>) -> Result<bool> {
        let path = self.path(name);
        let now = File::now(self.plan.tree, &path)?;
        let like = now.clone().or(File::now(self.plan.tree, &self.path(HEAD))?).filter(|like| !like.is_dir());
        let Some(like) = like else { return Ok(false) };
        if content.is_some() && !self.plan.add_directories(&path)? {
            return Ok(false);
        }
        let result = content.map(|content| File::of_bytes(content, &like.version));
        self.plan.outcomes.insert(path, Outcome { now, result, taken: usize::MAX, ..Outcome::default() });
        Ok(true)
    }

    fn plan_objects(&mut self) -> Result<()> {
        for name in self.names(b"") {
            let Some(outcome) = self.plan.outcomes.get(&self.path(&name)) else { continue };
            let is_object = is_within(&name, b"objects") && name != b"objects/info/alternates";
            let is_lock = name.ends_with(b".lock");
            let is_message = name.ends_with(b"_EDITMSG") || name == b"FETCH_HEAD" || name == b"ORIG_HEAD";
            let is_removal = outcome.result.is_none() && !is_derived(&name);
            if is_lock && outcome.result.is_some()
                || (is_object || is_message) && outcome.conflict.is_some()
                || is_object && is_removal
            {
                self.pass(&name);
            } else if is_object && outcome.result.is_some() && outcome.now.is_none() {
                self.plan.add_directories(&join(self.dir, &name))?;
            }
        }
        Ok(())
    }

    /// Changes each entry of the index that nobody else has staged since.
    fn plan_index(&mut self) {
        let path = self.path(INDEX);
        let Some(outcome) = self.plan.outcomes.get(&path).filter(|outcome| outcome.conflict.is_some()) else { return };
        let parse = |file: &Option<File>| {
            let mut index = Index::parse(&bytes(file)?)?;
            index.distrust_since(file.as_ref()?.version.mtime.sec);
            Some(index)
        };
        let Some(mut now) = parse(&outcome.now) else { return };
        let mut is_changed = false;
        for step in self.steps(INDEX) {
            let side = |file: &Option<File>| if file.is_none() { Some(now.emptied()) } else { parse(file) };
            let (Some(base), Some(wanted), false) = (side(&step.base), side(&step.target), step.is_mixed) else {
                return;
            };
            let all: BTreeSet<_> = base.paths.keys().chain(wanted.paths.keys()).collect();
            let is_due = |path: &&Vec<u8>| {
                base.paths.get(*path) != wanted.paths.get(*path) && now.paths.get(*path) == base.paths.get(*path)
            };
            let due: Vec<_> = all.into_iter().filter(is_due).collect();
            is_changed |= !due.is_empty();
            due.iter().for_each(|path| drop(now.paths.remove(*path)));
            for path in due {
                if let Some(entries) = wanted.paths.get(path).filter(|_| !now.is_in_the_way_of(path)) {
                    now.paths.insert(path.clone(), entries.clone());
                }
            }
        }
        self.pass(INDEX);
        if let Some(outcome) = self.plan.outcomes.get_mut(&path).filter(|_| is_changed) {
            outcome.result = outcome.now.as_ref().map(|old| File::of_bytes(now.encode(), &old.version));
        }
    }

    fn plan_refs(&mut self) -> Result<()> {
        let files: Vec<_> = [HEAD, PACKED_REFS, b"refs", b"logs"].iter().flat_map(|top| self.names(top)).collect();
        let text_now = self.now(PACKED_REFS).unwrap_or_default();
        let packing = self.steps(PACKED_REFS);
        let is_repacked =
            packing.len() > 1 || packing.first().is_some_and(|step| bytes(&step.base).unwrap_or_default() != text_now);
        let is_shared = |name: &Vec<u8>| {
            self.plan.outcomes.get(&self.path(name)).is_some_and(|one| one.conflict.is_some() || one.is_combined)
        };
        if !is_repacked && !files.iter().any(is_shared) {
            return Ok(());
        }
        let of = |file: Option<&Option<File>>| packed(&file.map_or(Some(text_now.clone()), bytes).unwrap_or_default());
        let sides = Packed {
            now: packed(&text_now),
            base: of(packing.first().map(|step| &step.base)),
            target: of(packing.last().map(|step| &step.target)),
        };
        let is_ref = |name: &&Vec<u8>| {
            let is_file = |step: &Step| step.base.iter().chain(&step.target).any(|file| file.size().is_some());
            (*name == HEAD || name.starts_with(b"refs/"))
                && !name.ends_with(b".lock")
                && self.steps(name).iter().any(is_file)
        };
        let mut names: BTreeSet<_> = files.iter().filter(is_ref).cloned().collect();
        for step in packing {
            let [old, new] = [&step.base, &step.target].map(|file| packed(&bytes(file).unwrap_or_default()));
            names.extend(old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name)).cloned());
        }
        let mut moves = self.moves(&names, &sides);
        self.keep_checked_out(&mut moves);
        files.iter().filter(|name| !name.ends_with(b".lock")).for_each(|name| self.pass(name));
        self.plan_reflogs(&files, &mut moves)?;
        self.write_refs(moves, &text_now)
    }

    /// Decides each ref: it moves if it is where the step starts.
    fn moves(&self, names: &BTreeSet<Vec<u8>>, packed: &Packed) -> Moves {
        let value = |loose: Option<Vec<u8>>, packed: &Refs, name: &[u8]| {
            loose.map(|text| text.trim_ascii().to_vec()).or_else(|| packed.get(name).cloned())
        };
        let mut moves = Moves::default();
        for name in names {
            let now = value(self.now(name), &packed.now, name);
            let mut state = now.clone();
            let only_packed = [Step { base: None, target: None, is_mixed: false }];
            for step in Some(self.steps(name)).filter(|steps| !steps.is_empty()).unwrap_or(&only_packed) {
                let base = value(bytes(&step.base), &packed.base, name);
                let wanted = value(bytes(&step.target), &packed.target, name);
                if base == wanted || state == wanted {
                    continue;
                }
                if state != base && self.plan.policy.prefer != Some(Side::Theirs) {
                    moves.kept.insert(name.clone(), wanted);
                    break;
                }
                state = wanted;
            }
            if state != now {
                moves.wanted.insert(name.clone(), state);
            }
        }
        moves
    }

    /// Keeps `HEAD` on a branch in which others have gone on working, and keeps the branch that it is on.
    fn keep_checked_out(&self, moves: &mut Moves) {
        let head = self.now(HEAD).unwrap_or_default();
        let log_base = self.steps(b"logs/HEAD").first().map(|step| bytes(&step.base));
        let has_gone_on = log_base.is_some_and(|base| base != self.now(b"logs/HEAD"));
        if target(&head).is_some_and(|branch| has_gone_on || moves.kept.contains_key(branch))
            && let Some(wanted) = moves.wanted.remove(HEAD)
        {
            moves.kept.insert(HEAD.to_vec(), wanted);
        }
        if let Some(branch) =
            target(&head).filter(|branch| moves.kept.contains_key(HEAD) && moves.wanted.get(*branch) == Some(&None))
        {
            moves.wanted.remove(branch);
            moves.kept.insert(branch.to_vec(), None);
        }
    }

    fn plan_reflogs(&mut self, files: &[Vec<u8>], moves: &mut Moves) -> Result<()> {
        for file in files {
            let Some(name) = file.strip_prefix(b"logs/").filter(|name| !name.ends_with(b".lock")) else { continue };
            let now = self.now(file).unwrap_or_default();
            let mut log = now.clone();
            for step in self.steps(file) {
                let [base, wanted] = [&step.base, &step.target].map(|file| bytes(file).unwrap_or_default());
                if moves.kept.contains_key(name) && has_only_commits(&wanted, &base) {
                    moves.reachable.insert(name.to_vec());
                }
                log = match name {
                    _ if log == base && !moves.kept.contains_key(name) => wanted,
                    STASH => without_added(&with_dropped(&log, &wanted, &base), &wanted, &base),
                    _ => with_dropped(&log, &wanted, &base),
                };
            }
            if name == STASH {
                moves.kept.remove(STASH);
                moves.wanted.insert(STASH.to_vec(), newest_id(&log).map(<[u8]>::to_vec));
            }
            if log != now {
                self.put(file, Some(log).filter(|log| !log.is_empty()))?;
            }
        }
        Ok(())
    }

    fn write_refs(&mut self, mut moves: Moves, packed_text: &[u8]) -> Result<()> {
        let remaining = remove_packed(packed_text, |name| moves.wanted.get(name) == Some(&None));
        if remaining != packed_text {
            self.put(PACKED_REFS, Some(remaining))?;
        }
        for (name, value) in moves.wanted {
            if !self.put(&name, value.as_ref().map(|value| [value, &b"\n"[..]].concat()))? {
                moves.kept.insert(name, value);
            }
        }
        for (name, wanted) in moves.kept {
            let path = self.path(&name);
            let mut text = format!("{} stays where it is, because others have used it since", Printable(&name));
            let is_commit = |id: &Vec<u8>| !moves.reachable.contains(&name) && id.iter().all(u8::is_ascii_hexdigit);
            if let Some(id) = wanted.filter(is_commit) {
                let rescue = [b"refs/nexus-undo/", split(&name).1, b"-", id.get(..12).unwrap_or(&id)].concat();
                self.put(&rescue, Some([&id, &b"\n"[..]].concat()))?;
                text += &format!("; {} has the other commit", Printable(&rescue));
            }
            self.plan.note(self.dir, text);
            let now = File::now(self.plan.tree, &path)?;
            let outcome = self.plan.outcomes.entry(path).or_insert_with(|| Outcome::unchanged(now));
            outcome.refuse(ConflictKind::BothChanged, self.plan.policy);
        }
        Ok(())
    }
}

/// The packed refs on each side.
struct Packed {
    now: Refs,
    base: Refs,
    target: Refs,
}

/// What becomes of the refs. `None` stands for a ref that does not exist.
#[derive(Default)]
struct Moves {
    wanted: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The refs that stay, each with the value that it should have got.
    kept: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Those of them whose history includes that value.
    reachable: BTreeSet<Vec<u8>>,
}
