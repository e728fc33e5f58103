//! [`AppliedState`]: how much of the log a state includes.

use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{MetaRead, Result, Table};
use serde::{Deserialize, Serialize};

use crate::cluster::raft::log::entry::{Membership, Position, decode, encode};

/// The applied position and membership of a state. The metastore stores it at [`APPLIED_KEY`] in the `sys` table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedState {
    /// The last entry that the state includes.
    pub applied: Option<Position>,
    /// The entry that set `membership`.
    pub membership_at: Option<Position>,
    /// The membership as of `applied`.
    pub membership: Membership,
}

impl AppliedState {
    /// One past the index of the last entry that the state includes.
    pub(super) fn next_index(&self) -> u64 {
        self.applied.map_or(0, |at| at.index + 1)
    }

    /// Encodes the value for the network.
    pub fn encode(&self) -> Result<bytes::Bytes> {
        encode("applied state", self).map(bytes::Bytes::from)
    }

    /// Decodes a value from the network.
    pub fn decode(bytes: &[u8]) -> Result<AppliedState> {
        decode("applied state", bytes)
    }
}

/// Reads the position that a replica's metastore has reached.
pub(crate) fn read_applied_state(state: &dyn MetaRead) -> Result<AppliedState> {
    match state.get(Table::Sys, &keys::sys(APPLIED_KEY))? {
        Some(bytes) => model::decode("applied", &bytes),
        None => Ok(AppliedState::default()),
    }
}
