//! The targets. Each has `seeds`, which returns valid inputs, and `run`, which panics on a defect and otherwise returns
//! whether the parser accepted the input.

pub mod backup;
pub mod checksum_file;
pub mod command;
pub mod fuse_request;
pub mod git_config;
pub mod git_index;
pub mod git_object;
pub mod git_pack;
pub mod git_refs;
pub mod invitation;
pub mod mount_options;
pub mod raft_entry;
pub mod raft_log;
pub mod remote_request;
pub mod tar;
pub mod wal;
