//! The commands for a zone that has lost content, or whose members disagree.

pub(super) mod lost;
pub(super) mod repair;
