//! Offline work in an eventual zone, independent of the network. docs/internals/offline.md explains the design.
//!
//! A member holds a [`base`] snapshot. Going offline [`seed`]s a [`branch`] of it, and coming back [`merge`]s that, after
//! an [`upload`] of its content.
//!
//! For example, Bob's base has the file `a`. Alice creates `b`, and then Bob loses the quorum. His seed has the records
//! of `b`, so his branch starts with both files. He edits `a`, while Alice removes `b`. On his return he uploads the
//! new content of `a`. The merge compares the branch as it started, the branch now, and the zone. Its patch changes
//! only `a`, so `b` stays removed.
//!
//! Two different snapshots are called a base:
//!
//! - The member's *base* is a snapshot of the zone. The branch reads from it whatever it has not stored itself.
//! - The *merge base* is a snapshot of the branch, whose changes the zone is known to have. It moves forward whenever
//!   more of them turn out to have arrived.
//!
//! The caller takes a member back in this order. After an error or a crash, it can start again from the top.
//!
//! 1. [`branch::OfflineBranch::resolve_in_flight`], before any other proposal erases the outcomes that it needs.
//! 2. `Upload::send_in_steps`, while programs go on working, so that the pause is short.
//! 3. Pause changes to the branch, and [`merge::merge`]. If that is repeated, it leaves out what the zone has got.
//! 4. [`merge::carry_open_orphans`], while the branch still has their content.
//! 5. [`branch::OfflineBranch::remove`], before programs change the zone, or a restart would bring the branch back.

pub mod base;
pub mod branch;
pub mod conflict;
pub mod merge;
pub mod seed;
#[cfg(test)]
mod simulation;
mod staging;
pub mod upload;

use std::sync::Arc;

use nexus_kernel::model::{self, BranchParent, keys};
use nexus_kernel::ports::content::{SecurityDomain, WriteHint};
use nexus_kernel::query::history::read;
use nexus_kernel::{Command, ContentStore, Error, Ino, Result, Table, Timestamp, Zone};
use nexus_zone::BranchCache;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// How many bytes are copied at a time.
const COPY_BYTES: u64 = 4 << 20;

/// One member of a zone.
#[derive(Clone)]
pub struct Member {
    pub id: u64,
    pub name: String,
    /// The member's replica of the zone.
    pub shared: Arc<dyn Zone>,
    /// The local zone that stores its branch.
    pub host: Arc<dyn Zone>,
    pub content: Arc<dyn ContentStore>,
    pub cache: Arc<BranchCache>,
}

impl Member {
    fn parent(&self) -> BranchParent {
        BranchParent::Zone(self.shared.info().id)
    }

    /// The key of one of the host's records about this membership.
    fn host_key(&self, name: &str) -> String {
        format!("offline/{:032x}/{}/{name}", u128::from_be_bytes(self.shared.info().id), self.id)
    }

    /// Writes to a file of the zone or of its branch, bypassing the file system.
    fn write(&self, zone: &dyn Zone, ino: Ino, offset: u64, bytes: &[u8], now: Timestamp) -> Result<()> {
        let inode = zone.inode(ino)?.ok_or(Error::Stale)?;
        let store = inode.flags.placement().store;
        let audience = SecurityDomain::of(&*self.shared);
        let staged = self.content.write(WriteHint { ino, offset, size: inode.size, store, audience }, bytes)?;
        let pieces = staged.pieces;
        let store = staged.store;
        let written = zone.propose(&Command::Write { ino, offset, pieces, store, kill_privileges: false, now });
        // The command may still commit, so its content must stay pinned until that is decided.
        if zone.is_replicated() && written.as_ref().is_err_and(Error::is_indeterminate) {
            zone.keep_until_decided(staged.pin);
        }
        written.map(drop)
    }
}

/// Reads a `sys` record.
fn load<T: DeserializeOwned>(zone: &dyn Zone, key: &str) -> Result<Option<T>> {
    let value = read(zone, |state| state.get(Table::Sys, &keys::sys(key)))?;
    value.map(|value| model::decode("offline record", &value)).transpose()
}

/// Writes or deletes a `sys` record.
fn store<T: Serialize>(zone: &dyn Zone, key: &str, value: Option<&T>) -> Result<()> {
    let value = value.map(encode).transpose()?;
    zone.propose(&Command::SetSys { key: key.to_owned(), value }).map(drop)
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    model::encode(value).map(Vec::from)
}
