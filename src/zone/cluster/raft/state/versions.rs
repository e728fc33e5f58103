//! The command versions that the members of a zone have announced.
//!
//! Each member stores the newest command version of its build in the zone's state. The lowest of them decides how an
//! entry is applied, so every replica has the same result, also when it replays a log that an old release has written.
//! [`crate::cluster::membership::versions`] says how a zone from old data reaches the current version.

use std::collections::BTreeMap;

use nexus_kernel::command::COMMAND_VERSION;
use nexus_kernel::model::{self, keys};
use nexus_kernel::{Result, Table};

use crate::cluster::raft::log::entry::{MemberId, Membership};
use crate::replica::State;

/// The prefix of the `sys` keys that hold announced versions.
pub(super) const VERSION_PREFIX: &str = "version/";
/// The version of a member that has announced none, such as the founder during a zone's first entries.
const UNANNOUNCED: u8 = 6;
/// The command version from which replicas enforce write delegations.
pub(super) const DELEGATION_VERSION: u8 = 10;
/// The command version below which a member could send zeros in place of content.
const ZONE_CONTENT_VERSION: u8 = 16;
/// The command version from which replicas check the conditions of commands.
pub(crate) const SAVES_VERSION: u8 = 18;
/// The command version of release 0.5.0, the oldest that this build shares a zone with.
pub(crate) const OLDEST_PEER_VERSION: u8 = 19;
/// What the others announce for an absent member whose own announcement is older than that. It holds no zone back,
/// and since no build has it, the member replaces it when it returns.
pub(crate) const ASSUMED: u8 = u8::MAX;

// Every peer can apply every command. A newer command must not be proposed until all members have announced it.
const _: () = assert!(COMMAND_VERSION == OLDEST_PEER_VERSION);

/// The `sys` key of a member's announced version.
pub(crate) fn version_key(id: MemberId) -> String {
    format!("{VERSION_PREFIX}{id}")
}

/// The refusal of a member, joiner or inviter that is older than [`OLDEST_PEER_VERSION`].
pub(crate) fn too_old(who: &str) -> String {
    format!(
        "{who} runs a release older than 0.5.0, or did when the zone last heard from it: stop it, and start nexus-fuse \
         {} on the same data",
        env!("CARGO_PKG_VERSION")
    )
}

/// What each member of a zone has announced.
#[derive(Clone)]
pub struct Announcements(BTreeMap<MemberId, Option<u8>>);

impl Announcements {
    pub(super) fn read(state: &State, membership: &Membership) -> Result<Announcements> {
        let mut versions = BTreeMap::new();
        for id in membership.members.keys() {
            let stored = state.fetch(Table::Sys, &keys::sys(&version_key(*id)))?;
            versions.insert(*id, stored.map(|bytes| model::decode("version of a member", &bytes)).transpose()?);
        }
        Ok(Announcements(versions))
    }

    /// The version that a member has announced.
    pub fn of(&self, id: MemberId) -> Option<u8> {
        *self.0.get(&id)?
    }

    /// The lowest version, at which the zone runs.
    pub(super) fn lowest(&self) -> u8 {
        self.0.values().map(|version| version.unwrap_or(UNANNOUNCED)).min().unwrap_or(UNANNOUNCED)
    }

    /// The members whose announcement is older than [`OLDEST_PEER_VERSION`], each with that announcement.
    pub(crate) fn old(&self) -> impl Iterator<Item = (MemberId, u8)> {
        let announced = self.0.iter().filter_map(|(id, version)| Some((*id, (*version)?)));
        announced.filter(|(_, version)| *version < OLDEST_PEER_VERSION)
    }

    /// Whether the zone's data is from a release before 0.3.0, and may still gain the zeros that those sent for content.
    pub fn may_have_zeros(&self) -> bool {
        self.lowest() < ZONE_CONTENT_VERSION
    }
}
