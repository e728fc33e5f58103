//! Renews this node's certificates.
//!
//! Every member has the CA's key in its replica of the zone, and peers identify a member by its pinned public key, so a
//! node signs its own new certificate. If the certificate expired while the node was down, it is renewed when the zone
//! is opened. Membership comes from the member's record and not from the certificate: deleting the record revokes any
//! certificate that the node may sign.

use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::model;
use nexus_kernel::{Clock, Command, Error, MetaRead, Result, Zone, ZoneIndex};

use super::proofs::Secrets;
use super::{NodeIdentity, NodeKey, PeerCertificate, PkiError, ZoneCa};
use crate::cluster::membership::records::{CA_KEY, is_pinned, pin_key, read};
use crate::cluster::node::JoinedZone;
use crate::cluster::node::ZoneNode;
use crate::cluster::node::zone_dirs::{ZoneDirs, ZoneFiles};
use crate::cluster::raft::Replica;
use crate::cluster::rpc::ServedZones;

/// Maximum and minimum interval between checks of a certificate.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(600), Duration::from_secs(1));
/// Number of checks over a certificate's lifetime, within those bounds.
const CHECKS_PER_LIFETIME: i64 = 20;

/// The dependencies of the renewal task.
pub(crate) struct Renewal {
    zone_dirs: ZoneDirs,
    served: Arc<ServedZones>,
    clock: Arc<dyn Clock>,
}

impl Renewal {
    /// Takes the dependencies from `node`.
    pub(crate) fn new(node: &ZoneNode) -> Renewal {
        let (zone_dirs, served) = (node.zone_dirs.clone(), node.served.clone());
        Renewal { zone_dirs, served, clock: node.parts.clock.clone() }
    }
}

/// Loads this node's identity for a zone that is being opened, renewing the certificate if it is due.
pub(crate) fn load_identity(
    node: &ZoneNode,
    index: ZoneIndex,
    files: &ZoneFiles,
    key: &NodeKey,
    replica: &Replica,
) -> std::result::Result<NodeIdentity, PkiError> {
    let clock = &*node.parts.clock;
    let existing = key.identity(&files.certificate, &files.ca, clock);
    let parsed = PeerCertificate::parse(&files.certificate)?;
    let is_ours = parsed.member == files.record.member && parsed.zone == files.record.zone();
    if !is_ours || parsed.key != key.fingerprint() || !parsed.is_due(clock.now()) {
        return existing;
    }
    let renewed = sign(replica, files, key, clock).and_then(|signed| {
        let Some((identity, der)) = signed else { return Ok(None) };
        node.zone_dirs.renew(index, &der)?;
        tracing::info!("renewed the certificate for zone {}", files.record.name);
        Ok(Some(identity))
    });
    match renewed {
        Ok(Some(identity)) => Ok(identity),
        Ok(None) => existing,
        Err(error) => {
            tracing::warn!("cannot renew the certificate for zone {}: {error}", files.record.name);
            existing
        }
    }
}

/// Signs a new certificate. Returns `None` unless the local state has the CA and has this node's key pinned.
fn sign(
    replica: &Replica,
    files: &ZoneFiles,
    key: &NodeKey,
    clock: &dyn Clock,
) -> Result<Option<(NodeIdentity, Vec<u8>)>> {
    let (mut ca, mut pinned) = (None, false);
    replica.state().read(&mut |state: &dyn MetaRead| {
        ca = read::<String>(state, CA_KEY)?;
        pinned = is_pinned(state, files.record.member, &key.fingerprint())?;
        Ok(())
    })?;
    let Some(ca) = ca.filter(|_| pinned) else { return Ok(None) };
    let (member, secrets) = (files.record.member, Secrets::here(replica)?);
    let issue = || {
        let der = ZoneCa::from_pem(&ca)?.sign(&key.csr()?, member, |key| secrets.prove(member, key), clock)?;
        Ok((key.identity(&der, &files.ca, clock)?, der))
    };
    issue().map(Some).map_err(|error: PkiError| Error::Io(error.to_string()))
}

/// Renews the certificate whenever it is due, until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>, renewal: Renewal) {
    let renewal = Arc::new(renewal);
    let mut pause = CHECK_INTERVAL.1;
    loop {
        tokio::time::sleep(pause).await;
        let Some(joined) = zone.upgrade() else { return };
        let lifetime = u64::try_from(joined.identity().certificate().lifetime_s() / CHECKS_PER_LIFETIME).unwrap_or(0);
        pause = Duration::from_secs(lifetime).clamp(CHECK_INTERVAL.1, CHECK_INTERVAL.0);
        if !joined.identity().certificate().is_due(renewal.clock.now()) {
            continue;
        }
        let (name, renewal) = (joined.name().to_owned(), renewal.clone());
        let renewed = tokio::task::spawn_blocking(move || renewal.renew(&joined)).await;
        match renewed.unwrap_or_else(|error| Err(Error::Io(error.to_string()))) {
            Ok(()) => tracing::info!("renewed the certificate for zone {name}"),
            Err(error) => tracing::warn!("cannot renew the certificate for zone {name} yet: {error}"),
        }
    }
}

impl Renewal {
    fn renew(&self, joined: &JoinedZone) -> Result<()> {
        let files = self.zone_dirs.read_one(joined.index())?;
        let bad = |error: PkiError| Error::Io(error.to_string());
        let key = NodeKey::from_pem(&files.key).map_err(bad)?;
        // Members that joined before 0.1.0 (de83ad5) have no pinned key yet.
        let mut pinned = false;
        joined.zone().read(&mut |state| {
            pinned = is_pinned(state, joined.member(), &key.fingerprint())?;
            Ok(())
        })?;
        if !pinned {
            let value = Some(model::encode(&key.fingerprint().0)?.to_vec());
            joined.zone().propose(&Command::SetSys { key: pin_key(joined.member()), value })?;
        }
        let signed = sign(joined.zone().replica(), &files, &key, &*self.clock)?;
        let (identity, der) = signed.ok_or_else(|| Error::Unavailable("the zone has no CA yet".into()))?;
        self.zone_dirs.renew(joined.index(), &der)?;
        joined.links().renew(&identity).map_err(bad)?;
        self.served.put(&identity, &self.clock).map_err(bad)
    }
}
