//! The commands that watch a daemon's requests, and what they share.

mod stream;
pub(super) mod top;
pub(super) mod trace;
pub(super) mod ui;
