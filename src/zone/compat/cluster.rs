//! Earlier paths and names of the items in [`crate::cluster`], other than Raft's.

use std::sync::Arc;

use nexus_kernel::{Clock, Result, Zone, ZoneIndex};

use crate::cluster::node::{FailedZone, JoinedZone, NewRoot, ZoneNode};
use crate::cluster::pki::{Fingerprint, MembershipProofs, PkiError, ZoneCa};
use crate::cluster::raft::MemberId;
use crate::cluster::rpc::PeerClient;

#[deprecated(note = "use `cluster::replication`")]
pub mod mirror {
    pub use crate::cluster::replication::{Part, Ranges, ReplicaStore as MirrorStore};
}

#[deprecated(note = "use `cluster::rpc` and `cluster::pki`")]
pub mod net {
    pub use crate::cluster::pki::{MembershipProofs as Vouchers, *};
    pub use crate::cluster::rpc::{
        MAX_INCARNATIONS as MAX_OPENINGS, MAX_QUIESCENT_ZONES as MAX_RESTING, PeerAuthorizer as Guard,
        RpcError as Refusal, RpcFuture as Answer, ServedZones as Zones, *,
    };
}

#[deprecated(note = "use `cluster::node`")]
pub mod node {
    pub use crate::cluster::membership::{RecoveryError as NoRecovery, *};
    pub use crate::cluster::node::{Delegation as Alone, FailedZone as ClosedZone, *};
    pub use crate::cluster::replication::SharedContent;
}

#[doc(hidden)]
impl ZoneNode {
    #[deprecated(note = "use `create_zone`")]
    pub fn found(&self, name: &str, root: NewRoot) -> Result<Arc<JoinedZone>> {
        self.create_zone(name, root)
    }

    #[deprecated(note = "use `finish_import`")]
    pub fn made(&self, joined: &JoinedZone) -> Result<()> {
        self.finish_import(joined)
    }

    #[deprecated(note = "use `failed_zones`")]
    pub fn closed(&self) -> Vec<FailedZone> {
        self.failed_zones()
    }

    #[deprecated(note = "use `forget_failed`")]
    pub fn forget_closed(&self, index: ZoneIndex) -> Result<()> {
        self.forget_failed(index)
    }
}

#[doc(hidden)]
impl JoinedZone {
    #[deprecated(note = "use `wait_for_leader`")]
    pub fn agree(&self) -> Result<()> {
        self.wait_for_leader()
    }

    #[deprecated(note = "use `grant_imported`")]
    pub fn disclose_filled(&self, around: &dyn Zone) -> Result<()> {
        self.grant_imported(around)
    }
}

#[doc(hidden)]
impl PeerClient {
    #[deprecated(note = "use `reset_backoff`")]
    pub fn end_pause(&self) {
        self.reset_backoff();
    }
}

#[doc(hidden)]
impl MembershipProofs {
    #[deprecated(note = "use `MAX`")]
    pub const MOST: usize = Self::MAX;
}

#[doc(hidden)]
impl ZoneCa {
    #[deprecated(note = "use `sign_with_proofs`")]
    pub fn sign_vouched(
        &self,
        csr: &[u8],
        member: MemberId,
        vouch: impl FnOnce(&Fingerprint) -> MembershipProofs,
        clock: &dyn Clock,
    ) -> std::result::Result<Vec<u8>, PkiError> {
        self.sign_with_proofs(csr, member, vouch, clock)
    }
}
