//! Offline consistency checking ([`check`]) and repair ([`repair`]) of a zone and its content.

pub(crate) mod check;
pub(crate) mod repair;
