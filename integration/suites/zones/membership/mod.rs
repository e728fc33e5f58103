//! Who belongs to a zone: joining, identity, witnesses, upgrades and recovery from a lost quorum.

pub mod certificates;
pub mod cloned;
pub mod nested_removal;
pub mod open_join;
pub mod recover;
pub mod released;
pub mod witness;
