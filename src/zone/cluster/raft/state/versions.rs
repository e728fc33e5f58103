//! Command version negotiation, which allows rolling upgrades.
//!
//! Each member announces in the state the newest command version that its build supports. No member proposes a command
//! that another cannot apply.

use nexus_kernel::model::{self, keys};
use nexus_kernel::{MetaRead, Result, Table};

use crate::cluster::raft::log::entry::{MemberId, Membership};
use crate::replica::State;

/// The prefix of the `sys` keys that hold announced versions.
pub const VERSION_PREFIX: &str = "version/";
/// The version assumed for a member that has announced none: the last one before announcements existed.
pub const BEFORE_ANNOUNCEMENTS: u8 = 6;

/// The `sys` key of a member's announced version.
pub fn version_key(id: MemberId) -> String {
    format!("{VERSION_PREFIX}{id}")
}

/// The version that a member has announced.
pub fn announced(state: &dyn MetaRead, id: MemberId) -> Result<Option<u8>> {
    let found = state.get(Table::Sys, &keys::sys(&version_key(id)))?;
    found.map(|bytes| model::decode("version of a member", &bytes)).transpose()
}

/// The newest version that all members support, according to a replica's current state.
pub fn agreed_version(state: &State, membership: &Membership) -> Result<u8> {
    let mut version = 0;
    state.read(&mut |state| {
        version = agreed(state, membership)?;
        Ok(())
    })?;
    Ok(version)
}

/// The newest version that all members support, according to `state`.
pub fn agreed(state: &dyn MetaRead, membership: &Membership) -> Result<u8> {
    let mut agreed = u8::MAX;
    for id in membership.members.keys() {
        agreed = agreed.min(announced(state, *id)?.unwrap_or(BEFORE_ANNOUNCEMENTS));
    }
    Ok(if membership.members.is_empty() { BEFORE_ANNOUNCEMENTS } else { agreed })
}
