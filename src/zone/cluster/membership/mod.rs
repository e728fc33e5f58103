//! Who is in a zone, and in which role: joins, removals, address changes, witnesses and recovery from a lost quorum.
//!
//! A requested change is first written to the zone's `sys` table (`records`). The leader's `reconciler` then applies it
//! to the Raft group.

pub(crate) mod address_update;
pub(crate) mod incarnation;
pub(crate) mod leadership;
mod open_join;
pub(crate) mod own_incarnations;
pub(crate) mod reconciler;
pub(crate) mod records;
mod recovery;
pub(crate) mod removal_checks;
pub(crate) mod removal_detection;
pub(crate) mod standby;
mod transfer;
pub(crate) mod versions;
pub(crate) mod witness;

pub use recovery::{RecoveryError, RecoveryPlan, plan as plan_recovery};
