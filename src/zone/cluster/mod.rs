//! Zones replicated between nodes.
//!
//! [`node::ZoneNode`] is the entry point. It ties together:
//!
//! - [`raft`], which replicates each zone's metadata;
//! - [`replication`], which copies file content between members and fetches it on demand;
//! - `integrity`, which counts the good copies of content and compares the members' states;
//! - [`membership`], which adds, removes and recovers members;
//! - `locks`, which expires the file locks of nodes that have failed;
//! - [`pki`], which issues and verifies certificates and invitations;
//! - [`rpc`], which carries all traffic between nodes.

#[doc(hidden)]
pub mod integrity;
mod locks;
pub mod membership;
pub mod node;
pub mod pki;
pub mod raft;
pub mod replication;
pub mod rpc;
pub(crate) trait Tmp {
    fn damage_events(&self) -> u64 {
        0
    }
    fn damaged_ranges(&self, _b: nexus_kernel::BlobId) -> Vec<std::ops::Range<u64>> {
        vec![]
    }
} // TMP
impl Tmp for dyn nexus_kernel::ContentStore + '_ {} // TMP
impl Tmp for replication::ReplicaStore {} // TMP
