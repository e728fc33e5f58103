//! The keys and records in a zone's `sys` table that describe its members and invitations.

use nexus_kernel::model::{self, keys};
use nexus_kernel::{Command, MetaRead, Result, Table};
use serde::{Deserialize, Serialize};

use super::reconciler::{JOINING, LEAVING};
use crate::cluster::pki::{Fingerprint, TokenHash};
use crate::cluster::raft::{MemberId, Session, holder_key, recall_key, version_key};
use crate::cluster::store::records::{MEMBER_HORIZONS, MEMBERS};

/// The CA's certificate and key, as PEM. Every member has them, so any member can admit others.
pub(crate) const CA_KEY: &str = "zone/ca";
/// Set when the zone is destroyed, to the name of the node that did it. Each member acknowledges with
/// `zone/ended/<member>`.
pub(crate) const ENDED_KEY: &str = "zone/ended";
/// Present if members of a parent zone may join without an invitation.
pub(super) const OPEN_KEY: &str = "zone/open";
/// Prefix of the invitation records.
pub(super) const INVITES: &str = "invite/";
/// The zone's name.
pub(crate) const NAME_KEY: &str = "zone/name";

/// The replica count (`u32`): how many nodes, including the writer, must hold each byte of content.
pub(crate) const REPLICAS_KEY: &str = "zone/replicas";
/// The replica count if none is set.
pub(crate) const DEFAULT_REPLICAS: u32 = 2;

/// The record at `member/<id>`, which authorises a member. Deleting it revokes the member's certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    /// SHA-256 of the certificate issued when the member joined.
    pub certificate: [u8; 32],
    /// The member's writer id.
    pub writer: u32,
    /// The member's display name.
    pub name: String,
}

/// Key of the SHA-256 of a member's public key. Any certificate for the pinned key is accepted, which allows renewal.
pub(crate) fn pin_key(id: MemberId) -> String {
    format!("pin/{id}")
}

/// Key at which a member's services announce their record store.
pub fn record_store_key(id: MemberId) -> String {
    format!("record-store/{id}")
}

/// Key of a member's latest incarnation id (`u64`).
pub(crate) fn incarnation_key(id: MemberId) -> String {
    format!("opening/{id}")
}

/// The record at `invite/<hash>`, which makes a single-use token valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct InviteRecord {
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// Key of a [`MemberRecord`].
pub(crate) fn member_key(id: MemberId) -> String {
    format!("member/{id}")
}

/// Key of an [`InviteRecord`].
pub(crate) fn invite_key(hash: &TokenHash) -> String {
    format!("{INVITES}{}", hex::encode(hash.0))
}

/// Key of the marker that restricts an invitation to witnesses.
pub(crate) fn witness_invite_key(hash: &TokenHash) -> String {
    format!("{}/witness", invite_key(hash))
}

/// Reads and decodes a record, if it exists.
pub(crate) fn read<T: serde::de::DeserializeOwned>(state: &dyn MetaRead, key: &str) -> Result<Option<T>> {
    let found = state.get(Table::Sys, &keys::sys(key))?;
    found.map(|bytes| model::decode("zone record", &bytes)).transpose()
}

/// Returns whether a certificate belongs to the member `id`, given its fingerprint and that of its key.
pub(crate) fn is_member(
    state: &dyn MetaRead,
    id: MemberId,
    certificate: &Fingerprint,
    key: &Fingerprint,
) -> Result<bool> {
    let Some(record) = read::<MemberRecord>(state, &member_key(id))? else { return Ok(false) };
    Ok(record.certificate == certificate.0 || is_pinned(state, id, key)?)
}

/// Returns whether `id` is or ever was a member. The proposal session record outlives the member, and [`revoke_member`]
/// creates one for a member that never proposed anything.
pub(crate) fn is_known(state: &dyn MetaRead, id: MemberId) -> Result<bool> {
    let has = |key: String| state.get(Table::Sys, &keys::sys(&key)).map(|found| found.is_some());
    Ok(has(member_key(id))? || has(Session::key(id))?)
}

/// Returns the commands that revoke a removed member and delete its records. Propose them in order, and treat a
/// conflict as success.
pub(super) fn revoke_member(id: MemberId) -> Result<Vec<Command>> {
    let known = Some(Session::default().encode()?.to_vec());
    let mut all = vec![Command::CompareSys { key: Session::key(id), expect: None, value: known }];
    // The `leaving/` marker is deleted last, so that a new leader resumes an interrupted removal.
    let records = [
        member_key(id),
        pin_key(id),
        version_key(id),
        incarnation_key(id),
        holder_key(id),
        recall_key(id),
        MEMBERS.key(id.0),
        MEMBER_HORIZONS.key(id.0),
        record_store_key(id),
    ];
    let marks = [JOINING, LEAVING].map(|mark| format!("{mark}{id}"));
    all.extend(records.into_iter().chain(marks).map(|key| Command::SetSys { key, value: None }));
    Ok(all)
}

/// Returns whether `key` is the member's pinned key.
pub(crate) fn is_pinned(state: &dyn MetaRead, id: MemberId, key: &Fingerprint) -> Result<bool> {
    Ok(read::<[u8; 32]>(state, &pin_key(id))? == Some(key.0))
}
