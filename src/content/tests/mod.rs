//! Tests of the store, GC and the checker together, on a simulated disk.

mod adopted;
mod away;
mod basic;
mod crash;
mod damaged;
mod far;
mod full;
mod held;
mod images;
mod overwrite;
mod parting;
mod promised;
mod random;
mod remote;
mod reserved;
pub(crate) mod rig;
mod threads;
