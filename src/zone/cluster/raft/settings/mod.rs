//! [`Settings`]: changes the settings of a replicated zone.

mod accounts;
pub(super) mod local_owner;
mod names;

use std::time::{Duration, Instant};

use nexus_kernel::{Command, Error, Ino, MetaRead, Result};

use super::delegation::{AccessSet, Delegate, DelegationRecord};
use super::log::entry::MemberId;
use super::offline::check_no_nested_zones;
use super::proposal::queue::ProposalQueue;
use super::state::replica::Replica;
use super::state::settings::{IDS_KEY, MODE_KEY, ZoneIds, ZoneMode, ZoneSettings};

use local_owner::{Account, Choice, LocalOwner};
pub(super) use names::NameMap;

/// The polling interval while waiting for write delegations to end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The settings of a zone; see [`RaftZone::settings`](super::RaftZone::settings).
pub struct Settings<'a> {
    pub(super) replica: &'a Replica,
    pub(super) proposals: &'a ProposalQueue,
    pub(super) delegate: &'a Delegate,
    pub(super) names: &'a NameMap,
    pub(super) local_owner: &'a LocalOwner,
}

impl Settings<'_> {
    /// The settings, as far as this node has applied them.
    pub fn get(&self) -> ZoneSettings {
        self.replica.settings()
    }

    /// Sets the mode. For one without write delegations, also waits until all members have committed the changes that
    /// they had acknowledged.
    pub fn set_mode(&self, mode: ZoneMode) -> Result<()> {
        if self.replica.is_witness() {
            return Err(Error::Unavailable("this node is a witness: set the mode on a member with files".into()));
        }
        if mode == ZoneMode::Eventual {
            self.replica.state().read(&mut check_no_nested_zones)?;
        }
        self.store(MODE_KEY, (mode != ZoneMode::default()).then(|| mode.name()))?;
        if mode.delegates() { Ok(()) } else { self.drain(mode) }
    }

    /// Sets what ids mean. Only for a zone that has no files and is not mounted yet: stored ids are not converted.
    pub fn init_ids(&self, ids: ZoneIds) -> Result<()> {
        if ids == ZoneIds::default() { Ok(()) } else { self.store(IDS_KEY, Some(ids.name())) }
    }

    /// The local user and group that stand for the zone's owner on this member, if it has chosen any.
    pub fn local_owner(&self) -> Option<Account> {
        self.local_owner.get().map(|choice| choice.local)
    }

    /// Chooses who stands for the present owner of the zone's root on this member. It needs no quorum.
    pub fn set_local_owner(&self, local: Option<Account>) -> Result<()> {
        let root = self.replica.state().inode(Ino::ROOT)?;
        let root = root.ok_or_else(|| Error::Unavailable("this node has none of the zone's files".into()))?;
        let stored = Account { uid: root.uid, gid: root.gid };
        self.local_owner.set(local.map(|local| Choice { stored, local }))
    }

    /// Makes the choice of the enclosing zone on this member, unless this zone has one. Both have the same stored ids.
    pub fn inherit_local_owner(&self, outer: &Settings<'_>) -> Result<()> {
        match outer.local_owner.get() {
            Some(choice) if self.local_owner.get().is_none() => self.local_owner.set(Some(choice)),
            _ => Ok(()),
        }
    }

    /// In a zone that maps names, records those of the owners of the files that were just imported from `source`.
    pub fn name_imported(&self, source: &dyn MetaRead) -> Result<()> {
        if self.get().ids == ZoneIds::Names { self.names.name_imported(source) } else { Ok(()) }
    }

    fn store(&self, key: &str, name: Option<&str>) -> Result<()> {
        let value = name.map(|name| name.as_bytes().to_vec());
        self.delegate.propose(&Command::SetSys { key: key.to_owned(), value }).map(drop)
    }

    /// Recalls all current write delegations, and waits for their holders to release them. Unlike a reader, it never
    /// revokes one, because that would discard a silent holder's changes.
    fn drain(&self, mode: ZoneMode) -> Result<()> {
        let (members, until) =
            (self.replica.applied_state().membership.members, Instant::now() + self.proposals.timeout());
        let held = members.keys().filter_map(|id| Some((*id, self.replica.held.by(*id)?)));
        let mut held: Vec<(MemberId, DelegationRecord)> = held.collect();
        for (id, _) in &held {
            self.proposals.mark_recall(*id, &AccessSet::Everything)?;
        }
        loop {
            let applied = self.replica.applied();
            held.retain(|(id, old)| {
                self.replica.held.by(*id).is_some_and(|new| (new.session, new.began) == (old.session, old.began))
            });
            let Some((id, _)) = held.first() else { return Ok(()) };
            if Instant::now() >= until || self.proposals.is_closed() {
                let name = members.get(id).map_or("", |member| &member.name);
                return Err(Error::Unavailable(format!(
                    "the mode is now {mode}, but member {name} ({id}) may still have uncommitted changes: it commits \
                     them when it is back; repeat the command to wait for that"
                )));
            }
            self.replica.wait_change(applied, POLL_INTERVAL);
        }
    }
}
