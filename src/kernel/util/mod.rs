//! Small utilities that several crates share. None of them depends on the metadata model.

pub mod atomic_file;
pub mod block_on;
pub mod checksum;
pub mod cold;
pub mod date;
pub mod directory_paths;
pub mod failpoint;
pub mod fetch_plan;
pub mod id_map;
pub mod interrupt;
pub mod progress;
pub mod ranges;
pub mod state_file;
pub mod stream_detector;
pub mod text;
pub mod verified_read;
pub mod waiting;
pub mod work;
pub mod worker;
