//! Tells members that the state here has not heard of yet from former ones, who still have the CA's key and can make
//! themselves a certificate under any new id.
//!
//! Whenever a member is out, the zone gets a new secret, which that one never sees. A certificate has a *voucher* for
//! each of the newest secrets: a MAC of its member and key. So whoever was taken in since this node last heard of the
//! zone shows one for the newest secret here, and nobody who was out before that can.

use nexus_kernel::model;
use nexus_kernel::{Command, MetaRead, Result};
use ring::hmac;

use super::records::read;
use crate::cluster::raft::{MemberId, Replica};
use crate::cluster::rpc::{Caller, Fingerprint, Vouchers};

/// The secrets, the newest first; as many as a certificate has vouchers.
const SECRETS_KEY: &str = "zone/secrets";

/// What a zone's state has of them; none before the first member is out.
#[derive(Default)]
pub struct Secrets(Vec<[u8; 32]>);

impl Secrets {
    /// Those of a state.
    pub fn of(state: &dyn MetaRead) -> Result<Secrets> {
        Ok(Secrets(read(state, SECRETS_KEY)?.unwrap_or_default()))
    }

    /// Those of a replica's newest state.
    pub fn here(replica: &Replica) -> Result<Secrets> {
        let mut secrets = Secrets::default();
        replica.state().read(&mut |state| Secrets::of(state).map(|found| secrets = found))?;
        Ok(secrets)
    }

    /// What adds a new one. To be proposed only once the member is sent nothing any more.
    pub fn renewed(mut self) -> Result<Command> {
        self.0.insert(0, super::random()?);
        self.0.truncate(Vouchers::MOST);
        Ok(Command::SetSys { key: SECRETS_KEY.to_owned(), value: Some(model::encode(&self.0)?.to_vec()) })
    }

    /// For a certificate.
    pub fn vouch(&self, member: MemberId, key: &Fingerprint) -> Vouchers {
        self.0.iter().map(|secret| voucher(secret, member, key)).collect()
    }

    /// Whether a certificate was made by somebody who was a member since the last one went.
    pub fn admit(&self, caller: &Caller) -> bool {
        self.0.first().is_none_or(|secret| caller.vouchers.has(voucher(secret, caller.member, &caller.key)))
    }
}

fn voucher(secret: &[u8], member: MemberId, key: &Fingerprint) -> u64 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &[&member.0.to_be_bytes()[..], &key.0].concat());
    tag.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}
