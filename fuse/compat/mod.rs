//! Keeps the released items of this crate compiling, on top of the crates that have taken them over.

pub mod attach;
mod bucket;
pub mod control;
pub mod zones;
