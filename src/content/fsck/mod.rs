//! Offline consistency checking ([`check`]) and repair ([`repair`]) of a zone and its content.

pub(crate) mod check;
pub(crate) mod history;
mod holders;
mod quotas;
pub(crate) mod repair;
