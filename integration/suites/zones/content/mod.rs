//! File content in a zone: where it is stored, replicated, repaired and verified.

pub mod aged;
pub mod buckets;
pub mod damage;
pub mod fsck;
pub mod inline;
pub mod isolation;
pub mod losses;
pub mod missing;
pub mod repair;
pub mod replication;
pub mod room;
