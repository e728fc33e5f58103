//! In-process tests of the RPC layer over loopback, against a fake peer.

mod blackhole;
mod calls;
mod fake;
mod fuzz;
mod refusals;
mod speed;
mod tunnels;
