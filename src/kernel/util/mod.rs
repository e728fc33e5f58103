//! Small utilities that several crates share. None of them depends on the metadata model.

#[doc(hidden)]
pub mod atomic_file;
pub mod block_on;
pub mod checksum;
#[doc(hidden)]
pub mod cold;
#[doc(hidden)]
pub mod directory_paths;
pub mod failpoint;
#[doc(hidden)]
pub mod fetch_plan;
#[doc(hidden)]
pub mod id_map;
pub mod interrupt;
pub mod progress;
#[doc(hidden)]
pub mod ranges;
#[doc(hidden)]
pub mod state_file;
pub mod stream_detector;
pub mod text;
#[doc(hidden)]
pub mod verified_read;
#[doc(hidden)]
pub mod waiting;
#[doc(hidden)]
pub mod work;
pub mod worker;
