//! Decides which versions are late, and marks their names.
//!
//! | Another member's text is late if it comes | The fact |
//! |---|---|
//! | In that member's merge | The command moves its merge mark |
//! | In this member's return | The zone's version differs from the one in the branch |
//! | After an absence | The entry was committed before the leader could reach this member, or came in a Raft snapshot, or a read has skipped its barrier |
//! | After a revoked write delegation | It is in the first entry in which the former holder changes files |
//! | In a change that was in flight when its member went offline | That member says so when it returns |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::machine::{self, Applied};
use nexus_kernel::model::{self, Dentry, FileKind, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, names_of};
use nexus_kernel::{Command, Ino, MetaRead, Result, Table, Zone};
use parking_lot::Mutex;

use super::holds::hold_displaced;
use super::marks::{Arrival, Marks};
use super::place::{Place, Places};
use crate::cluster::raft::delegation::{can_speculate, changes_content};
use crate::cluster::raft::{Append, MemberId, OldText, RaftZone, ServedZone};

/// How the `sys` keys begin that a member's merge changes.
const MERGE_PREFIX: &str = "offline/merged/";
/// How the keys begin under which a member lists the files that it had changes in flight for.
const LATE_COMMITS_PREFIX: &str = "offline/late/";
const MAX_LATE_COMMITS: usize = 4096;
/// The most extents of a version that a mark remembers.
const MAX_EXTENTS: usize = 64;

/// What this member knows about the timing of the entries that it applies.
#[derive(Default)]
pub(crate) struct Lateness {
    /// Whether programs use a local branch. What the zone gets meanwhile is compared with that at the return.
    is_offline: AtomicBool,
    /// The entries below this index were committed before the leader could reach this member.
    missed_below: AtomicU64,
    /// How often programs have read an outdated state, and how many of those times a read barrier has followed.
    doubts: AtomicU64,
    settled_doubts: AtomicU64,
    /// The members that have lost a write delegation, with the index of the entry that has their acknowledged changes.
    revoked: Mutex<BTreeMap<MemberId, Option<u64>>>,
}

/// The versions that a late command is about to replace.
pub(crate) struct Replaced(Vec<(InodeName, Option<OldText>)>);

impl Lateness {
    pub(crate) fn set_offline(&self, is_offline: bool) {
        self.is_offline.store(is_offline, Ordering::SeqCst);
    }

    pub(crate) fn is_offline(&self) -> bool {
        self.is_offline.load(Ordering::SeqCst)
    }

    /// Notes which entries this member has missed, from the first request with entries on a stream from the leader.
    ///
    /// The later requests say nothing about an absence. A member that is merely slower than the quorum gets committed
    /// entries in those all the time.
    pub(crate) fn stream_began(&self, first: &Append) {
        if let Some(committed) = first.committed {
            self.missed_below.fetch_max(committed.index + 1, Ordering::SeqCst);
        }
    }

    /// Records that programs may have read an outdated state. Everything is late until [`Lateness::settle`].
    pub(crate) fn doubt(&self) {
        self.doubts.fetch_add(1, Ordering::SeqCst);
    }

    /// Runs a read barrier, if one is needed to end a doubt.
    pub(super) fn settle(&self, barrier: impl FnOnce() -> Result<()>) -> Result<()> {
        // Read before the barrier, which does not cover a doubt that arises while it runs.
        let doubts = self.doubts.load(Ordering::SeqCst);
        if self.settled_doubts.load(Ordering::SeqCst) < doubts {
            barrier()?;
            self.settled_doubts.store(doubts, Ordering::SeqCst);
        }
        Ok(())
    }

    pub(crate) fn revoked(&self, holder: MemberId) {
        self.revoked.lock().insert(holder, None);
    }

    /// Whether another member's command, in the entry at `index`, is late.
    pub(crate) fn is_late(&self, command: &Command, applied: &Applied, by: MemberId, index: u64) -> bool {
        let is_patch = matches!(command.unfenced(), Command::History(op) if op.changes_files());
        if !is_patch && !can_speculate(command.unfenced()) {
            return false;
        }
        // This notes the former holder's first entry, so it must run even while this member is offline.
        let is_replay = self.is_replay(by, index);
        if self.is_offline() {
            return false;
        }
        let is_merge = is_patch && moves_merge_mark(applied);
        let is_in_doubt = self.settled_doubts.load(Ordering::SeqCst) < self.doubts.load(Ordering::SeqCst);
        is_merge || is_replay || is_in_doubt || index < self.missed_below.load(Ordering::SeqCst)
    }

    fn is_replay(&self, by: MemberId, index: u64) -> bool {
        let mut revoked = self.revoked.lock();
        let Some(replay) = revoked.get_mut(&by) else { return false };
        let is_replay = *replay.get_or_insert(index) == index;
        if !is_replay {
            revoked.remove(&by);
        }
        is_replay
    }
}

fn moves_merge_mark(applied: &Applied) -> bool {
    let prefix = keys::sys(MERGE_PREFIX);
    applied.writes.iter().any(|(table, key, _)| *table == Table::Sys && key.starts_with(&prefix))
}

/// Returns the regular file that has a name.
pub(super) fn file_at(state: &dyn MetaRead, name: &InodeName) -> Result<Option<Ino>> {
    let Some(info) = state.zone_info()? else { return Ok(None) };
    let entry = machine::find_dentry(state, info.hash_seed, name.parent, &name.name)?;
    Ok(entry.filter(|(_, entry)| entry.kind == FileKind::Regular).map(|(_, entry)| entry.ino))
}

fn version_at(state: &dyn MetaRead, name: &InodeName) -> Result<Option<OldText>> {
    file_at(state, name)?.map(|ino| OldText::with_extents(state, ino, MAX_EXTENTS)).transpose()
}

/// Marks the names of one event, except those in a git directory.
struct Marker<'a> {
    marks: &'a Marks,
    places: Places,
}

impl Marker<'_> {
    fn new(marks: &Marks) -> Marker<'_> {
        Marker { marks, places: Places::default() }
    }

    /// Marks a name if its version in `state` is not the one `before`. Returns whether it has.
    fn mark(&mut self, state: &dyn MetaRead, name: InodeName, before: Option<OldText>) -> Result<bool> {
        let Some(place) = self.places.outside_git(state, name.parent)? else { return Ok(false) };
        let after = version_at(state, &name)?;
        if OldText::is_same_version(before.as_ref(), after.as_ref()) {
            return Ok(false);
        }
        self.marks.add(name, place, Arrival { before, after });
        Ok(true)
    }
}

impl Marks {
    /// Notes the versions under all names that a late command concerns. `state` does not include it yet.
    pub(crate) fn before_command(state: &dyn MetaRead, command: &Command, applied: &Applied) -> Result<Replaced> {
        let mut names = BTreeSet::new();
        if changes_content(command) || matches!(command.unfenced(), Command::History(_)) {
            for (ino, inode) in &applied.inodes {
                if inode.is_some_and(|inode| inode.kind == FileKind::Regular) {
                    names.extend(names_of(state, *ino)?);
                }
            }
        }
        for (_, key, value) in applied.writes.iter().filter(|(table, ..)| *table == Table::Dentry) {
            let parent = Ino(keys::parse_pair(key)?.0);
            for entry in value.iter().chain(&state.get(Table::Dentry, key)?) {
                names.insert(InodeName { parent, name: Dentry::decode(entry)?.name });
            }
        }
        let mut versions = Vec::new();
        for name in names {
            let version = version_at(state, &name)?;
            versions.push((name, version));
        }
        Ok(Replaced(versions))
    }

    /// Marks the names whose versions the command has changed.
    pub(crate) fn after_command(&self, state: &dyn MetaRead, replaced: Replaced) -> Result<()> {
        let mut marker = Marker::new(self);
        for (name, before) in replaced.0 {
            marker.mark(state, name, before)?;
        }
        Ok(())
    }

    /// Whether a `sys` key lists a member's late commits.
    pub(crate) fn lists_late_commits(key: &str) -> bool {
        key.starts_with(LATE_COMMITS_PREFIX)
    }

    /// Marks the files in such a list.
    pub(crate) fn after_late_commits(&self, state: &dyn MetaRead, list: &[u8]) -> Result<()> {
        let mut marker = Marker::new(self);
        for ino in model::decode::<Vec<Ino>>("late commits", list)?.into_iter().take(MAX_LATE_COMMITS) {
            for name in names_of(state, ino)? {
                // The list does not have the earlier version, so all lines count as late.
                marker.mark(state, name, None)?;
            }
        }
        Ok(())
    }

    /// Marks the names whose versions differ in the state of a Raft snapshot.
    pub(crate) fn after_snapshot(&self, old: &dyn MetaRead, new: &dyn MetaRead) -> Result<()> {
        let mut marker = Marker::new(self);
        new.try_scan(Table::Dentry, &[], &[0xff; 17], &mut |key, value| {
            let Dentry { ino, kind, name } = model::decode("dentry", value)?;
            let name = InodeName { parent: Ino(keys::parse_pair(key)?.0), name };
            if kind == FileKind::Regular && (file_at(old, &name)? != Some(ino) || old.inode(ino)? != new.inode(ino)?) {
                let before = version_at(old, &name)?;
                marker.mark(new, name, before)?;
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

impl RaftZone {
    /// Marks what programs are about to get in place of the versions in `branch`, which nobody may change any more.
    ///
    /// `changed_by_others` lists at least the inodes that have got other members' text. `late_commits` were changed in
    /// flight when this member went offline. A colleague may have saved over those, so this member's versions are held.
    pub fn mark_late_text(
        &self,
        branch: &dyn Zone,
        changed_by_others: impl FnOnce() -> Result<BTreeSet<Ino>>,
        late_commits: &BTreeSet<Ino>,
    ) -> Result<()> {
        let replica = self.replica();
        // From here on the entries mark their own names, so none falls between them and the list.
        replica.lateness.doubt();
        replica.lateness.set_offline(false);
        let mut marker = Marker::new(&replica.marks);
        for ino in changed_by_others()? {
            let inode = self.inode(ino)?;
            for name in read(self, |state| names_of(state, ino))? {
                let before = read(branch, |state| version_at(state, &name))?;
                let old_ino = before.as_ref().map(|before| before.ino);
                if old_ino == Some(ino) && branch.inode(ino)? == inode {
                    continue;
                }
                let is_marked = read(self, |state| marker.mark(state, name.clone(), before.clone()))?;
                if let Some(old_ino) = old_ino
                    && is_marked
                    && late_commits.contains(&old_ino)
                {
                    hold_displaced(self, &name, OldText::of(branch, old_ino)?, None);
                }
            }
        }
        Ok(())
    }

    /// Tells the other members that this one's changes to these inodes were acknowledged offline, and committed later.
    pub fn announce_late_commits(&self, inodes: &BTreeSet<Ino>) -> Result<()> {
        if inodes.is_empty() {
            return Ok(());
        }
        let list: Vec<Ino> = inodes.iter().copied().take(MAX_LATE_COMMITS).collect();
        let key = format!("{LATE_COMMITS_PREFIX}{}", self.replica().me());
        self.propose(&Command::SetSys { key, value: Some(model::encode(&list)?.to_vec()) }).map(drop)
    }

    /// Has all held texts compared with their successors. Call it whenever programs begin to see another state.
    pub fn review_late_text(&self) {
        self.unfinished.holds.make_all_due();
        self.unfinished.wake.notify_one();
    }
}

impl ServedZone {
    /// Returns the present version under a name, with all its extents.
    pub(super) fn text_at(&self, name: &InodeName) -> Result<Option<OldText>> {
        let mut text = None;
        self.read_buffered(&mut |state| {
            text = file_at(state, name)?.map(|ino| OldText::in_state(state, ino)).transpose()?;
            Ok(())
        })?;
        Ok(text)
    }

    /// Returns the file that has taken over a name: in its directory, or else in one that has that directory's path.
    pub(super) fn successor(&self, name: &InodeName, place: Option<&Place>) -> Result<Option<OldText>> {
        if let Some(text) = self.text_at(name)? {
            return Ok(Some(text));
        }
        let Some(place) = place else { return Ok(None) };
        match read(self, |state| place.resolve(state))? {
            Some(parent) => self.text_at(&InodeName { parent, name: name.name.clone() }),
            None => Ok(None),
        }
    }
}
