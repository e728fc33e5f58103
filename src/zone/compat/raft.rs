//! The earlier path of [`crate::cluster::raft`], with the earlier names of its items.

pub use crate::cluster::raft::*;
pub use crate::cluster::raft::{
    AppliedState as Mark, DiskFullGate as Room, FastFailover as Succession, NoopListener as Deaf,
    QuiesceOffer as RestOffer, Quiescence as Rest, QuiescenceConfig as RestConfig, QuorumTimeout as Patience,
    UnappliedEntries as Tail,
};
