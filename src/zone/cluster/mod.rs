//! Zones replicated between nodes.
//!
//! [`node::ZoneNode`] is the entry point. It ties together:
//!
//! - [`raft`], which replicates each zone's metadata;
//! - [`replication`], which copies file content between members and fetches it on demand;
//! - `integrity`, which counts the good copies of content and compares the members' states;
//! - `store`, which has the records and rules of a zone's store;
//! - [`membership`], which adds, removes and recovers members;
//! - `locks`, which expires the file locks of nodes that have failed;
//! - [`pki`], which issues and verifies certificates and invitations;
//! - [`rpc`], which carries all traffic between nodes.

pub mod integrity;
mod latency;
mod locks;
pub mod membership;
pub mod node;
pub mod pki;
pub mod raft;
pub mod replication;
pub mod rpc;
pub mod store;

pub use membership::records::record_store_key;
