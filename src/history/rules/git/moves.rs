//! Reads from the reflog of `HEAD` which commits a run has made, and which it has only checked out.
//!
//! The reflog is a chain of *moves*, each from one commit to another. An undo sets `HEAD` back to the start of some move,
//! or leaves it. The moves from that one on *go*, and the earlier ones *stay*:
//!
//! | Move | By | `HEAD` ends at C | `HEAD` ends at E |
//! |---|---|---|---|
//! | A to B, `pull` | the run | stays | stays |
//! | B to C, `commit` | the owner | stays | stays |
//! | C to D, `pull` | the run | goes | stays |
//! | D to E, `commit` | either | goes | stays |

use std::collections::{HashMap, HashSet};

use super::reflog::{self, Line};

/// What a reflog cannot say about two commits. The answer for one that cannot be read is the one that keeps more.
pub(crate) trait Ancestry {
    fn parents_of(&self, commit: &str) -> Vec<String>;
    /// Whether moving a branch from `old` to `new` drops no commit.
    fn is_fast_forward(&self, old: &str, new: &str) -> bool;
}

/// The entries that a run has added to a reflog, each with the part of the run in which it did.
#[derive(Default)]
pub struct AddedEntries(HashMap<Vec<u8>, u32>);

impl AddedEntries {
    /// Takes the log as the run has found and left it in one step.
    pub fn add(&mut self, found: &[u8], left: &[u8], point: u32) {
        self.0.extend(reflog::added(found, left).map(|line| (line.key().to_vec(), point)));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn point_of(&self, line: Line<'_>) -> Option<u32> {
        self.0.get(line.key()).copied()
    }
}

/// One entry of the reflog, or all those of one rebase.
#[derive(Clone, Debug)]
pub struct Move {
    pub old: String,
    pub new: String,
    pub is_own: bool,
    /// The part of the run in which it ended, as its steps count those.
    pub point: u32,
    /// The run has made it, and it has brought nothing that the run had not written before.
    pub is_checkout: bool,
    /// It is a fast-forward to a commit that the run had made on another branch.
    is_own_merge: bool,
    /// Git has certainly updated the working files.
    pub is_certain: bool,
    /// What identifies its last entry.
    pub key: Vec<u8>,
}

impl Move {
    /// Whether it has brought the work of others, on which the owner may have built by editing its files.
    pub(crate) fn can_be_pinned(&self) -> bool {
        self.is_checkout && !self.is_own_merge
    }
}

/// The moves of `HEAD` that are in effect, from a run's first on.
#[derive(Clone, Default)]
pub struct Moves {
    pub list: Vec<Move>,
    /// The commits that have work of the run, also in their history.
    pub own_commits: HashSet<String>,
}

/// What an entry of the reflog records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Commit,
    /// A pull, merge or rebase: the new commit has the work of the old one too.
    Update,
    Switch,
    Reset,
}

impl Action {
    fn of(line: Line<'_>) -> Action {
        let command = line.message().split(|byte| !byte.is_ascii_lowercase() && *byte != b'-').next();
        match command.unwrap_or_default() {
            b"pull" | b"merge" | b"rebase" => Action::Update,
            // It ends a merge that had conflicts.
            b"commit" if line.message().starts_with(b"commit (merge)") => Action::Update,
            b"checkout" => Action::Switch,
            b"reset" => Action::Reset,
            _ => Action::Commit,
        }
    }
}

/// Whether an entry goes on with a rebase that an earlier one has started.
fn continues_rebase(line: Line<'_>) -> bool {
    let command = line.message().split(|byte| *byte == b':').next().unwrap_or_default();
    let is_first = command.ends_with(b"(start)") || command == b"commit (merge)";
    Action::of(line) == Action::Update && command.ends_with(b")") && !is_first
}

/// Whether the commit that an entry leads to was pulled or switched to, and is none that a rebase has made.
pub fn is_pull_or_switch(line: Line<'_>) -> bool {
    matches!(Action::of(line), Action::Update | Action::Switch) && !continues_rebase(line)
}

impl Moves {
    /// `log` is the reflog as it is now, and `head` is the current commit.
    pub(crate) fn read(log: &[u8], own: &AddedEntries, head: &str, ancestry: &dyn Ancestry) -> Moves {
        let mut moves = Moves::default();
        let mut lines = reflog::lines(log).skip_while(|line| own.point_of(*line).is_none()).peekable();
        while let Some(first) = lines.next() {
            let mut last = first;
            while let Some(next) = lines.next_if(|next| continues_rebase(*next)) {
                last = next;
            }
            let mut one = Move {
                old: first.old_id(),
                new: last.new_id(),
                is_own: own.point_of(first).is_some(),
                point: own.point_of(last).unwrap_or(u32::MAX),
                is_checkout: false,
                is_own_merge: Action::of(first) == Action::Update && moves.own_commits.contains(&last.new_id()),
                is_certain: Action::of(first) != Action::Reset,
                key: last.key().to_vec(),
            };
            moves.drop_undone(&one.old);
            if one.is_own {
                one.is_checkout = moves.classify(&one, Action::of(first), ancestry);
            }
            moves.list.push(one);
        }
        moves.drop_undone(head);
        moves
    }

    /// Drops the moves that an earlier undo has taken back, which is why `HEAD` is at `commit` without an entry for that.
    fn drop_undone(&mut self, commit: &str) {
        if self.list.last().is_some_and(|last| last.new != commit)
            && let Some(first) = self.list.iter().rposition(|one| one.old == commit)
        {
            self.list.truncate(first);
        }
    }

    /// Notes whether a move of the run leads to its own work, and returns whether it is a checkout.
    fn classify(&mut self, one: &Move, action: Action, ancestry: &dyn Ancestry) -> bool {
        if one.old == one.new {
            return false;
        }
        if self.own_commits.contains(&one.new) {
            return matches!(action, Action::Switch | Action::Update);
        }
        let merges_own_work = || {
            ancestry.parents_of(&one.new).iter().any(|parent| *parent != one.old && self.own_commits.contains(parent))
        };
        let is_checkout = match action {
            Action::Commit => false,
            Action::Update => !merges_own_work(),
            Action::Switch => true,
            // One that drops commits has brought nobody's work. It has destroyed some.
            Action::Reset => return ancestry.is_fast_forward(&one.old, &one.new),
        };
        if !is_checkout || action == Action::Update && self.own_commits.contains(&one.old) {
            self.own_commits.insert(one.new.clone());
        }
        is_checkout
    }

    /// Returns the moves that stay if `HEAD` ends at `head`, and those that go. Pinned checkouts always stay.
    pub(crate) fn split(&self, head: &str, are_pinned: bool) -> [&[Move]; 2] {
        let must_stay = |one: &Move| !one.is_own || are_pinned && one.can_be_pinned();
        let first_that_may_go = self.list.iter().rposition(must_stay).map_or(0, |last| last + 1);
        let mut own = self.list.iter().enumerate().skip(first_that_may_go);
        let first_that_goes = match own.find(|(_, one)| one.old == head) {
            Some((first, _)) => Some(first),
            // Others may have led `HEAD` back to where an earlier move began, which has not undone that move.
            None if self.list.last().is_some_and(|last| last.new == head) => None,
            None => self.list.iter().rposition(|one| one.old == head),
        };
        self.list.split_at(first_that_goes.unwrap_or(self.list.len())).into()
    }

    pub(super) fn last_checkout(&self) -> Option<&Move> {
        self.list.iter().rfind(|one| one.can_be_pinned())
    }

    /// Whether the run has come to a commit by checkouts alone.
    pub(super) fn is_checked_out(&self, commit: &[u8]) -> bool {
        let leads_there = |one: &Move| one.is_checkout && one.new.as_bytes() == commit;
        self.list.iter().any(|one| leads_there(one) && !self.own_commits.contains(&one.new))
    }
}
