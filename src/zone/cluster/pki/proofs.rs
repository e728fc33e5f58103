//! Membership proofs, which distinguish new members from removed ones.
//!
//! A removed member still has the CA's key and can sign itself a certificate with a fresh id. A node that was offline
//! cannot tell that from the certificate of a member that joined meanwhile.
//!
//! So each removal adds a zone secret that the removed member never sees. A certificate carries one proof for each
//! recent secret: a MAC of its member id and key. A member that joined while this node was offline has a proof for this
//! node's newest secret, and a member removed before that secret existed does not.

use nexus_kernel::model;
use nexus_kernel::{Command, MetaRead, Result};
use ring::hmac;

use super::{Fingerprint, MembershipProofs};
use crate::cluster::membership::records::read;
use crate::cluster::raft::{MemberId, Replica};
use crate::cluster::rpc::Caller;

/// Key of the secrets, newest first. There are at most as many as a certificate has proofs.
const SECRETS_KEY: &str = "zone/secrets";

/// A zone's secrets. Empty until the first member is removed.
#[derive(Default)]
pub(crate) struct Secrets(Vec<[u8; 32]>);

impl Secrets {
    /// Reads the secrets from `state`.
    pub(crate) fn of(state: &dyn MetaRead) -> Result<Secrets> {
        Ok(Secrets(read(state, SECRETS_KEY)?.unwrap_or_default()))
    }

    /// Reads the secrets from a replica's latest state.
    pub(crate) fn here(replica: &Replica) -> Result<Secrets> {
        let mut secrets = Secrets::default();
        replica.state().read(&mut |state| Secrets::of(state).map(|found| secrets = found))?;
        Ok(secrets)
    }

    /// Returns the command that adds a new secret. Propose it only once the removed member no longer receives the log.
    pub(crate) fn renewed(mut self) -> Result<Command> {
        self.0.insert(0, crate::cluster::node::random()?);
        self.0.truncate(MembershipProofs::MAX);
        Ok(Command::SetSys { key: SECRETS_KEY.to_owned(), value: Some(model::encode(&self.0)?.to_vec()) })
    }

    /// Computes the proofs for a new certificate.
    pub(crate) fn prove(&self, member: MemberId, key: &Fingerprint) -> MembershipProofs {
        self.0.iter().map(|secret| proof(secret, member, key)).collect()
    }

    /// Returns whether the caller's certificate was signed by a node that was still a member after the last known
    /// removal.
    pub(crate) fn admit(&self, caller: &Caller) -> bool {
        self.0.first().is_none_or(|secret| caller.proofs.has(proof(secret, caller.member, &caller.key)))
    }
}

fn proof(secret: &[u8], member: MemberId, key: &Fingerprint) -> u64 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &[&member.0.to_be_bytes()[..], &key.0].concat());
    tag.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}
