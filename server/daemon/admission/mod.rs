//! Who may connect, and what they may do and see.

pub(crate) mod access;
pub(crate) mod naming;
pub(crate) mod zone_owners;
