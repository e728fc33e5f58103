//! The records in a zone's state that say what members have to themselves, and what that means for the commands of
//! others.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nexus_kernel::command::Interest;
use nexus_kernel::locks::LockSignal;
use nexus_kernel::model::{self, Inode, keys};
use nexus_kernel::{Command, Error, Ino, Result, Table};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::cluster::raft::log::entry::MemberId;
use crate::replica::State;

/// The version of commands from which on members know of delegations.
pub const SINCE: u8 = 10;
/// What names of the records in the `sys` table begin with.
const HOLDER: &str = "delegated/";
/// The same of settings that change whenever another member asks for what one has, and while that gives it back.
const RECALL: &str = "recall/";

/// Name of a member's record.
pub fn holder_key(member: MemberId) -> String {
    format!("{HOLDER}{member}")
}

/// Name of the setting by which it is asked for what it has.
pub fn recall_key(member: MemberId) -> String {
    format!("{RECALL}{member}")
}

/// Inodes that only one member changes, and knows the state of.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DelegationScope {
    /// All there are.
    pub everything: bool,
    /// These, in order.
    pub inodes: Vec<Ino>,
    /// All from the first number on and before the second: numbers that it gives to files of its own.
    pub ranges: Vec<(u64, u64)>,
}

impl DelegationScope {
    /// Whether an inode is among them.
    pub fn has(&self, ino: Ino) -> bool {
        let is_within = |(first, end): &(u64, u64)| (*first..*end).contains(&ino.0);
        self.everything || self.inodes.binary_search(&ino).is_ok() || self.ranges.iter().any(is_within)
    }

    /// Whether two can't be at the same time.
    fn overlaps(&self, other: &DelegationScope) -> bool {
        self.everything
            || other.everything
            || self.inodes.iter().any(|ino| other.has(*ino))
            || other.inodes.iter().any(|ino| self.has(*ino))
    }
}

/// What a member has to itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// Its session: a process that was started anew holds nothing.
    pub session: u64,
    /// The last of its rounds that was applied before it had this.
    pub began: u64,
    /// Its last round of changes that is applied: none is twice.
    pub round: u64,
    /// What it has.
    pub cover: DelegationScope,
}

impl Holder {
    /// The record's bytes.
    pub fn encode(&self) -> Result<Vec<u8>> {
        Ok(model::encode(self)?.to_vec())
    }

    fn decode(bytes: &[u8]) -> Result<Holder> {
        model::decode("holder in a zone", bytes)
    }

    /// The same, one round later.
    pub fn next(&self) -> Holder {
        Holder { round: self.round + 1, ..self.clone() }
    }
}

/// What somebody is about to change or rely on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessSet {
    /// Anything.
    Everything,
    /// These inodes.
    Inodes(SmallVec<[Ino; 2]>),
}

impl AccessSet {
    /// Of a command.
    pub fn of(command: &Command) -> AccessSet {
        match command {
            Command::Pause { .. } | Command::Import { .. } => AccessSet::Everything,
            command => AccessSet::Inodes(command.inodes()),
        }
    }

    /// Of a reader.
    pub fn read(interest: Interest<'_>) -> AccessSet {
        match interest {
            Interest::Anything => AccessSet::Everything,
            Interest::Name(ino, _) | Interest::Inode(ino) => AccessSet::Inodes(SmallVec::from_slice(&[ino])),
        }
    }

    fn meets(&self, cover: &DelegationScope) -> bool {
        match self {
            AccessSet::Everything => true,
            AccessSet::Inodes(inodes) => cover.everything || inodes.iter().any(|ino| cover.has(*ino)),
        }
    }
}

/// The records, as a replica has them at hand.
#[derive(Default)]
pub struct DelegationTable {
    holders: RwLock<BTreeMap<MemberId, Holder>>,
    /// How many there are, readable without the lock.
    count: AtomicUsize,
    /// Rings when one has changed, or a member is asked for what it has.
    pub changed: Arc<LockSignal>,
}

impl DelegationTable {
    /// What a member has to itself.
    pub fn by(&self, member: MemberId) -> Option<Holder> {
        if self.count.load(Ordering::Acquire) == 0 { None } else { self.holders.read().get(&member).cloned() }
    }

    /// Whether any member but `me` has anything.
    pub fn is_by_others(&self, me: MemberId) -> bool {
        self.count.load(Ordering::Acquire) > 0 && self.holders.read().keys().any(|member| *member != me)
    }

    /// Who but `me` has to be asked first, and since which round it has what it has.
    pub fn concerned(&self, me: MemberId, concern: &AccessSet) -> Vec<(MemberId, Holder)> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let holders = self.holders.read();
        let concerned = holders.iter().filter(|(member, holder)| **member != me && concern.meets(&holder.cover));
        concerned.map(|(member, holder)| (*member, holder.clone())).collect()
    }

    /// Looks at the state's records.
    pub fn look(&self, state: &State) -> Result<()> {
        let (mut found, end) = (BTreeMap::new(), HOLDER.replace('/', "0"));
        state.read(&mut |state| {
            state.try_scan(Table::Sys, &keys::sys(HOLDER), &keys::sys(&end), &mut |key, value| {
                found.extend(member_of(key).map(|member| Ok((member, Holder::decode(value)?))).transpose()?);
                Ok(ControlFlow::Continue(()))
            })
        })?;
        self.count.store(found.len(), Ordering::Release);
        *self.holders.write() = found;
        self.changed.ring();
        Ok(())
    }

    /// A command was applied.
    pub fn applied(&self, command: &Command) -> Result<()> {
        match command {
            Command::CompareSys { key, value, .. } if is_condition(command) => {
                let Some(member) = member_of(key.as_bytes()) else { return Ok(()) };
                let mut holders = self.holders.write();
                match value {
                    Some(value) => drop(holders.insert(member, Holder::decode(value)?)),
                    None => drop(holders.remove(&member)),
                }
                self.count.store(holders.len(), Ordering::Release);
                drop(holders);
                self.changed.ring();
            }
            // Of who is no member any more.
            Command::SetSys { key, value: None } if key.starts_with(HOLDER) => {
                let mut holders = self.holders.write();
                holders.retain(|member, _| holder_key(*member) != *key);
                self.count.store(holders.len(), Ordering::Release);
                drop(holders);
                self.changed.ring();
            }
            Command::SetSys { key, .. } if key.starts_with(RECALL) => self.changed.ring(),
            _ => {}
        }
        Ok(())
    }

    /// Whether a member's command is applied, which changes these inodes, as far as that is known: [`Error::Paused`] if
    /// another member has any of it to itself, [`Error::Conflict`] if it asks for such a thing.
    pub fn admit(&self, member: MemberId, command: &Command, changed: &[(Ino, Option<Inode>)]) -> Result<()> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Ok(());
        }
        if self.overlaps(member, command) {
            return Err(Error::Conflict);
        }
        if !is_reserved(command) {
            return Ok(());
        }
        let (concern, holders) = (AccessSet::of(command), self.holders.read());
        let has = |cover: &DelegationScope| concern.meets(cover) || changed.iter().any(|(ino, _)| cover.has(*ino));
        let mut others = holders.iter().filter(|(holder, _)| **holder != member);
        if others.any(|(_, holder)| has(&holder.cover)) { Err(Error::Paused) } else { Ok(()) }
    }

    /// Whether a command gives a member what another one has.
    fn overlaps(&self, member: MemberId, command: &Command) -> bool {
        let Command::CompareSys { value: Some(value), .. } = command else { return false };
        if !is_condition(command) {
            return false;
        }
        let Ok(wanted) = Holder::decode(value) else { return true };
        let holders = self.holders.read();
        let mut others = holders.iter().filter(|(holder, _)| **holder != member);
        others.any(|(_, holder)| holder.cover.overlaps(&wanted.cover))
    }
}

fn member_of(key: &[u8]) -> Option<MemberId> {
    let digits = std::str::from_utf8(key.strip_prefix(HOLDER.as_bytes())?).ok()?;
    u64::from_str_radix(digits, 16).ok().map(MemberId)
}

/// Whether a command is the condition under which what follows it in a batch is applied.
pub fn is_condition(command: &Command) -> bool {
    matches!(command, Command::CompareSys { key, .. } if key.starts_with(HOLDER))
}

/// Whether a command is refused to others if it concerns what a member has to itself. What frees orphans and looks after
/// content is not.
pub fn is_reserved(command: &Command) -> bool {
    match command {
        Command::Pause { mark, .. } => mark.is_some(),
        Command::Reap { .. } => false,
        command => !command.passes_pause() && !command.is_upkeep(),
    }
}

/// Whether the holder answers a command by itself. Locks, and changes that depend on them, are for all to know at
/// once; where zones stand is, too.
pub fn is_draftable(command: &Command) -> bool {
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
        | Command::Fenced { .. } => false,
    }
}

/// Whether the holder has to give the zone back before a command.
pub fn ends_delegation(command: &Command) -> bool {
    !matches!(command, Command::SetLock { .. } | Command::Fenced { .. })
}

#[cfg(test)]
mod tests {
    use nexus_kernel::Timestamp;
    use nexus_kernel::command::SmallBytes;

    use super::*;

    const A: MemberId = MemberId(1);
    const B: MemberId = MemberId(2);

    fn gives(member: MemberId, cover: DelegationScope) -> Command {
        let value = Some(Holder { session: 1, began: 0, round: 0, cover }.encode().unwrap());
        Command::CompareSys { key: holder_key(member), expect: None, value }
    }

    fn unlink(parent: u64) -> Command {
        let (name, now) = (SmallBytes::from_slice(b"x"), Timestamp::default());
        Command::Unlink { parent: Ino(parent), name, keep: false, now }
    }

    #[test]
    fn what_a_member_has_nobody_else_changes_or_gets_until_it_is_gone() {
        let held = DelegationTable::default();
        let cover = DelegationScope { everything: false, inodes: vec![Ino(5), Ino(9)], ranges: vec![(100, 200)] };
        held.applied(&gives(A, cover.clone())).unwrap();
        let admits = |member, command: &Command, changed: &[u64]| {
            let changed: Vec<_> = changed.iter().map(|ino| (Ino(*ino), None)).collect();
            held.admit(member, command, &changed)
        };
        assert_eq!(admits(A, &unlink(5), &[5, 150]), Ok(()));
        assert_eq!(
            (admits(B, &unlink(5), &[]), admits(B, &unlink(199), &[])),
            (Err(Error::Paused), Err(Error::Paused))
        );
        // By what it names it is free, and not by what it changes.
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
        // It is no member any more.
        held.applied(&Command::SetSys { key: holder_key(A), value: None }).unwrap();
        assert_eq!((held.by(A), admits(B, &unlink(5), &[5])), (None, Ok(())));
    }
}
