//! The subcommands for working offline in an eventual zone.

pub mod conflicts;
pub mod offline;
pub mod pin;
pub mod sync;
