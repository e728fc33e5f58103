//! All that knows FUSE: the adapter, mounting, the daemons that have mounts, and the handover between them.
//!
//! File system logic belongs in `nexus-kernel`, and whatever needs no mount in `nexus-server`.

pub mod adapter;
pub mod confine;
pub mod daemon;
pub mod monitor;
pub mod mounting;
mod nested;
pub mod remote;
pub mod restart;
