//! The commands that watch a daemon's requests, and what they share.

mod stream;
pub mod top;
pub mod trace;
pub mod ui;
