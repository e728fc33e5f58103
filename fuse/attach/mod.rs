//! Attached buckets: each is a [`BucketFs`](nexus::bucketfs::BucketFs) that covers a directory of the volume.
//!
//! [`Attachments`] holds those of one daemon and records them in its data directory.

mod manager;
mod spec;

pub use manager::{Attachments, Listed};
pub use spec::{Spec, SpecLimits};

#[allow(deprecated, reason = "these are the deprecated names")]
pub use crate::compat::attach::{Attached, View};
