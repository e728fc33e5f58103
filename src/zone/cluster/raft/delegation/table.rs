//! The delegation records in a zone's state, and the rules for which commands conflict with them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nexus_kernel::command::ReadSet;
use nexus_kernel::model::{self, Inode, keys};
use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::{Command, Error, Ino, Result, Table};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::cluster::raft::log::entry::MemberId;
use crate::cluster::store::rules::is_upload;
use crate::replica::State;

/// The prefix of the `sys` keys of delegation records.
const HOLDER: &str = "delegated/";
/// The prefix of the `sys` keys of recall markers. A marker changes on each recall, and periodically while the holder
/// releases its delegation.
const RECALL: &str = "recall/";

/// The `sys` key of a member's write delegation record.
pub(crate) fn holder_key(member: MemberId) -> String {
    format!("{HOLDER}{member}")
}

/// The `sys` key of the marker through which a member's write delegation is recalled.
pub(crate) fn recall_key(member: MemberId) -> String {
    format!("{RECALL}{member}")
}

/// The inodes that a delegation covers. Only the holder may change them, and only it knows their current state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DelegationScope {
    /// Whether the whole zone is covered.
    pub everything: bool,
    /// Individual inodes, sorted.
    pub inodes: Vec<Ino>,
    /// Half-open ranges of inode numbers that the holder uses for new files.
    pub ranges: Vec<(u64, u64)>,
}

impl DelegationScope {
    /// Whether the scope covers an inode.
    pub(crate) fn has(&self, ino: Ino) -> bool {
        let is_within = |(first, end): &(u64, u64)| (*first..*end).contains(&ino.0);
        self.everything || self.inodes.binary_search(&ino).is_ok() || self.ranges.iter().any(is_within)
    }

    /// Whether this scope keeps all inodes and ranges of `other`.
    pub(super) fn includes(&self, other: &DelegationScope) -> bool {
        if self.everything {
            return true;
        }
        !other.everything
            && other.inodes.iter().all(|ino| self.has(*ino))
            && other.ranges.iter().all(|range| self.ranges.contains(range))
    }

    /// Whether two scopes conflict.
    fn overlaps(&self, other: &DelegationScope) -> bool {
        self.everything
            || other.everything
            || self.inodes.iter().any(|ino| other.has(*ino))
            || other.inodes.iter().any(|ino| self.has(*ino))
    }
}

/// One member's delegation, as stored in the `sys` table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DelegationRecord {
    /// The holder's session. A restarted process does not inherit the delegation.
    pub session: u64,
    /// The holder's last applied round before this delegation began.
    pub began: u64,
    /// The holder's last applied or skipped round. Prevents a round from being applied twice.
    pub round: u64,
    /// The inodes covered.
    pub scope: DelegationScope,
}

impl DelegationRecord {
    /// Encodes the record.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        Ok(model::encode(self)?.to_vec())
    }

    fn decode(bytes: &[u8]) -> Result<DelegationRecord> {
        model::decode("delegation record", bytes)
    }

    /// The record as it is after one more round.
    pub(crate) fn next(&self) -> DelegationRecord {
        DelegationRecord { round: self.round + 1, ..self.clone() }
    }
}

/// The inodes that an operation is about to change or read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AccessSet {
    /// Potentially any inode.
    Everything,
    /// These inodes.
    Inodes(SmallVec<Ino, 2>),
}

impl AccessSet {
    /// The access set of a command.
    pub(crate) fn of(command: &Command) -> AccessSet {
        match command {
            Command::Pause { .. } | Command::Import { .. } => AccessSet::Everything,
            Command::History(op) if op.reads_files() => AccessSet::Everything,
            command => AccessSet::Inodes(command.inodes()),
        }
    }

    /// The access set of a read.
    pub(crate) fn read(interest: ReadSet<'_>) -> AccessSet {
        match interest {
            ReadSet::Anything => AccessSet::Everything,
            ReadSet::Name(ino, _) | ReadSet::Inode(ino) => AccessSet::Inodes(SmallVec::from([ino])),
        }
    }

    fn overlaps(&self, scope: &DelegationScope) -> bool {
        match self {
            AccessSet::Everything => true,
            AccessSet::Inodes(inodes) => scope.everything || inodes.iter().any(|ino| scope.has(*ino)),
        }
    }
}

/// A replica's in-memory copy of all delegation records.
#[derive(Default)]
pub struct DelegationTable {
    holders: RwLock<BTreeMap<MemberId, DelegationRecord>>,
    /// The number of records, readable without the lock.
    count: AtomicUsize,
    /// Signalled when a record or a recall marker changes.
    pub changed: Arc<LockSignal>,
}

impl DelegationTable {
    /// A member's delegation, if it has one.
    pub(crate) fn by(&self, member: MemberId) -> Option<DelegationRecord> {
        if self.count.load(Ordering::Acquire) == 0 { None } else { self.holders.read().get(&member).cloned() }
    }

    /// Whether a member has a delegation.
    pub(crate) fn is_held_by(&self, member: MemberId) -> bool {
        self.holders.read().contains_key(&member)
    }

    /// The delegation of `member`, if `command` removes it.
    pub(crate) fn removed_by(&self, command: &Command, member: MemberId) -> Option<DelegationRecord> {
        match command {
            Command::CompareSys { key, value: None, .. } | Command::SetSys { key, value: None }
                if member_of(key.as_bytes()) == Some(member) =>
            {
                self.by(member)
            }
            _ => None,
        }
    }

    /// The other member whose delegation a command of the member `by` removes, if any.
    pub(crate) fn revoked_by(&self, command: &Command, by: MemberId) -> Option<MemberId> {
        let (Command::CompareSys { key, value: None, .. } | Command::SetSys { key, value: None }) = command else {
            return None;
        };
        member_of(key.as_bytes()).filter(|holder| *holder != by && self.by(*holder).is_some())
    }

    /// Whether any member other than `me` has a delegation.
    pub(crate) fn is_held_by_others(&self, me: MemberId) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.holders.read().keys().any(|member| *member != me)
    }

    /// The delegations of members other than `me` that overlap `access`.
    pub(crate) fn overlapping(&self, me: MemberId, access: &AccessSet) -> Vec<(MemberId, DelegationRecord)> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let holders = self.holders.read();
        let overlapping = holders.iter().filter(|(member, holder)| **member != me && access.overlaps(&holder.scope));
        overlapping.map(|(member, holder)| (*member, holder.clone())).collect()
    }

    /// Reloads the records from the state.
    pub(crate) fn reload(&self, state: &State) -> Result<()> {
        let mut found = BTreeMap::new();
        // '0' is the byte after '/', so this is the first key past the prefix.
        let end = HOLDER.replace('/', "0");
        state.read(&mut |state| {
            state.try_scan(Table::Sys, &keys::sys(HOLDER), &keys::sys(&end), &mut |key, value| {
                if let Some(member) = member_of(key) {
                    found.insert(member, DelegationRecord::decode(value)?);
                }
                Ok(ControlFlow::Continue(()))
            })
        })?;
        self.count.store(found.len(), Ordering::Release);
        *self.holders.write() = found;
        self.changed.notify();
        Ok(())
    }

    /// Updates the table after a command was applied.
    pub(crate) fn applied(&self, command: &Command) -> Result<()> {
        match command {
            Command::CompareSys { key, value, .. } if is_delegation_guard(command) => {
                let Some(member) = member_of(key.as_bytes()) else { return Ok(()) };
                let mut holders = self.holders.write();
                match value {
                    Some(value) => drop(holders.insert(member, DelegationRecord::decode(value)?)),
                    None => drop(holders.remove(&member)),
                }
                self.count.store(holders.len(), Ordering::Release);
                drop(holders);
                self.changed.notify();
            }
            // The record of a removed member is being deleted.
            Command::SetSys { key, value: None } if key.starts_with(HOLDER) => {
                let mut holders = self.holders.write();
                holders.retain(|member, _| holder_key(*member) != *key);
                self.count.store(holders.len(), Ordering::Release);
                drop(holders);
                self.changed.notify();
            }
            Command::SetSys { key, .. } if key.starts_with(RECALL) => self.changed.notify(),
            _ => {}
        }
        Ok(())
    }

    /// Checks whether a command from `member` may be applied. `changed` lists the inodes that it is known to change.
    /// Fails with [`Error::Paused`] if it touches another member's delegation, and with [`Error::Conflict`] if it
    /// requests an overlapping one.
    pub(crate) fn admit(&self, member: MemberId, command: &Command, changed: &[(Ino, Option<Inode>)]) -> Result<()> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Ok(());
        }
        if self.overlaps(member, command) {
            return Err(Error::Conflict);
        }
        if !respects_delegations(command) {
            return Ok(());
        }
        let access = AccessSet::of(command);
        let holders = self.holders.read();
        let has = |scope: &DelegationScope| access.overlaps(scope) || changed.iter().any(|(ino, _)| scope.has(*ino));
        let mut others = holders.iter().filter(|(holder, _)| **holder != member);
        if others.any(|(_, holder)| has(&holder.scope)) { Err(Error::Paused) } else { Ok(()) }
    }

    /// Whether a command would give `member` a delegation that overlaps another member's.
    fn overlaps(&self, member: MemberId, command: &Command) -> bool {
        let Command::CompareSys { value: Some(value), .. } = command else { return false };
        if !is_delegation_guard(command) {
            return false;
        }
        let Ok(wanted) = DelegationRecord::decode(value) else { return true };
        let holders = self.holders.read();
        let mut others = holders.iter().filter(|(holder, _)| **holder != member);
        others.any(|(_, holder)| holder.scope.overlaps(&wanted.scope))
    }
}

fn member_of(key: &[u8]) -> Option<MemberId> {
    let digits = std::str::from_utf8(key.strip_prefix(HOLDER.as_bytes())?).ok()?;
    u64::from_str_radix(digits, 16).ok().map(MemberId)
}

/// Whether a command is the compare-and-swap on a delegation record that guards the rest of its batch.
pub(crate) fn is_delegation_guard(command: &Command) -> bool {
    matches!(command, Command::CompareSys { key, .. } if key.starts_with(HOLDER))
}

/// Whether a command must respect other members' delegations. Reaping orphans and a writer's own
/// content maintenance need not.
pub(crate) fn respects_delegations(command: &Command) -> bool {
    match command {
        Command::Pause { mark, .. } => mark.is_some(),
        Command::Reap { .. } => false,
        // It moves what has just been written, and so would change extents below the holder's speculative ones.
        command if is_upload(command) => true,
        Command::History(op) => op.reads_files(),
        command => !command.passes_pause() && !command.is_maintenance(),
    }
}

/// Whether a holder may execute a command speculatively. Locks, changes fenced by locks, and zone mount points must be
/// visible to all members at once.
pub(crate) fn can_speculate(command: &Command) -> bool {
    match command {
        Command::Create { .. }
        | Command::CreateUnnamed { .. }
        | Command::Link { .. }
        | Command::Unlink { .. }
        | Command::RemoveDir { .. }
        | Command::Rename { .. }
        | Command::SetAttr { .. }
        | Command::SetAtime { .. }
        | Command::Write { .. }
        | Command::WriteMany { .. }
        | Command::Append { .. }
        | Command::Range { .. }
        | Command::Clone { .. }
        | Command::SetXattr { .. }
        | Command::RemoveXattr { .. }
        | Command::Place { .. } => true,
        Command::Authored { command, .. } => can_speculate(command),
        Command::Journal(op) => op.is_entry(),
        Command::Format { .. }
        | Command::Reap { .. }
        | Command::SealBlob { .. }
        | Command::DropBlob { .. }
        | Command::Relocate { .. }
        | Command::SetSys { .. }
        | Command::ReserveInos { .. }
        | Command::CompareSys { .. }
        | Command::Import { .. }
        | Command::MountZone { .. }
        | Command::UnmountZone { .. }
        | Command::Pause { .. }
        | Command::MountFilled { .. }
        | Command::SetProtection { .. }
        | Command::SetLock { .. }
        | Command::EndLocks { .. }
        | Command::Fenced { .. }
        | Command::History(_) => false,
    }
}

/// Whether a command that cannot be speculated requires the holder to release its delegation first.
pub(super) fn ends_delegation(command: &Command) -> bool {
    !is_upload(command)
        && !matches!(command.without_author(), Command::SetLock { .. } | Command::Fenced { .. } | Command::Journal(_))
}

#[cfg(test)]
mod tests {
    use nexus_kernel::Timestamp;
    use nexus_kernel::command::SmallBytes;

    use super::*;

    const A: MemberId = MemberId(1);
    const B: MemberId = MemberId(2);

    fn gives(member: MemberId, scope: DelegationScope) -> Command {
        let value = Some(DelegationRecord { session: 1, began: 0, round: 0, scope }.encode().unwrap());
        Command::CompareSys { key: holder_key(member), expect: None, value }
    }

    fn unlink(parent: u64) -> Command {
        let (name, now) = (SmallBytes::from(b"x"), Timestamp::default());
        Command::Unlink { parent: Ino(parent), name, keep: false, now }
    }

    #[test]
    fn delegation_excludes_other_members_until_it_is_removed() {
        let held = DelegationTable::default();
        let scope = DelegationScope { everything: false, inodes: vec![Ino(5), Ino(9)], ranges: vec![(100, 200)] };
        held.applied(&gives(A, scope.clone())).unwrap();
        let admits = |member, command: &Command, changed: &[u64]| {
            let changed: Vec<_> = changed.iter().map(|ino| (Ino(*ino), None)).collect();
            held.admit(member, command, &changed)
        };
        assert_eq!(admits(A, &unlink(5), &[5, 150]), Ok(()));
        assert_eq!(
            (admits(B, &unlink(5), &[]), admits(B, &unlink(199), &[])),
            (Err(Error::Paused), Err(Error::Paused))
        );
        // The command names no delegated inode, but changes one.
        assert_eq!((admits(B, &unlink(6), &[6, 200]), admits(B, &unlink(6), &[6, 9])), (Ok(()), Err(Error::Paused)));
        let part = |ino| DelegationScope { inodes: vec![Ino(ino)], ..DelegationScope::default() };
        assert_eq!(
            (admits(B, &gives(B, part(9)), &[]), admits(B, &gives(B, part(7)), &[])),
            (Err(Error::Conflict), Ok(()))
        );
        let all = DelegationScope { everything: true, ..DelegationScope::default() };
        assert_eq!(
            (admits(B, &gives(B, all.clone()), &[]), admits(A, &gives(A, all), &[])),
            (Err(Error::Conflict), Ok(()))
        );
        // The holder is removed from the zone.
        held.applied(&Command::SetSys { key: holder_key(A), value: None }).unwrap();
        assert_eq!((held.by(A), admits(B, &unlink(5), &[5])), (None, Ok(())));
    }
}
