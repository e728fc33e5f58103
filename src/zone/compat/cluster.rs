//! Earlier paths and names of the items in [`crate::cluster`], other than Raft's.

#[deprecated(note = "use `cluster::replication`")]
pub mod mirror {
    pub use crate::cluster::replication::{MirrorStore, Part, Ranges};
}

#[deprecated(note = "use `cluster::rpc` and `cluster::pki`")]
pub mod net {
    pub use crate::cluster::pki::*;
    pub use crate::cluster::rpc::*;
}

#[deprecated(note = "use `cluster::node`")]
pub mod node {
    pub use crate::cluster::membership::*;
    pub use crate::cluster::node::*;
    pub use crate::cluster::replication::SharedContent;
}
