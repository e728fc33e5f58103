//! The subcommands for working offline in an eventual zone.

pub(super) mod conflicts;
pub(super) mod offline;
pub(super) mod pin;
pub(super) mod sync;
