//! Replication of file content.
//!
//! A writer copies new data to other members (`replicator`) before it proposes the metadata. They keep it in their
//! [`ReplicaStore`], `replica_repair` makes up for missing copies, and `replica_cleanup` deletes dead ones. Readers
//! fetch what they lack through [`SharedContent`], from the `serving` side of other members.
//!
//! Small content travels in its log entry instead, if `inline_policy` allows. `inline_replicas` and `holder_check` receive it.

mod content_stream;
mod distances;
pub(crate) mod grants;
pub(crate) mod holder_check;
pub(crate) mod inline_policy;
pub(crate) mod inline_replicas;
pub(crate) mod local_content;
pub(crate) mod locators;
mod range_cache;
pub(crate) mod replica_cleanup;
pub(crate) mod replica_repair;
pub(crate) mod replica_store;
pub(crate) mod replicator;
pub mod room;
mod sent_ahead;
pub(crate) mod serving;
mod shared_content;
mod shortfall;
pub(crate) mod sources;
mod transfer_window;

pub use replica_cleanup::dead_bytes as dead_replica_bytes;
pub(crate) use replica_store::Part;
pub use replica_store::{FileFault, Ranges, ReplicaCheck, ReplicaStore};
pub use shared_content::SharedContent;
