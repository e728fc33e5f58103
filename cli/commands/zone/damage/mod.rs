//! The commands for a zone that has lost content, or whose members disagree.

pub mod lost;
pub mod repair;
