//! Tests of the store, GC and the checker together, on a simulated disk.

mod basic;
mod gc;
mod history;
mod integrity;
pub(crate) mod random;
mod recovery;
mod remote;
pub(crate) mod rig;
mod space;
