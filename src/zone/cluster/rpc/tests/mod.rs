//! In-process tests of the RPC layer over loopback, against a fake peer.

mod calls;
mod cut;
mod fake;
mod fuzz;
mod refusals;
mod speed;
