//! Content in remote stores.

mod durability;
mod power_cuts;
mod reads;
pub(super) mod uploads;
