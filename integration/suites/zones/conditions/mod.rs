//! Zones on slow networks, under heavy load, and idle.

pub mod bandwidth;
pub mod large;
pub mod latency;
pub mod many;
pub mod quiescence;
pub mod stress;
