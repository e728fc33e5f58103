//! Identity and trust: each zone's CA, the members' certificates, invitations and TLS.

pub(crate) mod auth_cache;
pub(crate) mod certificates;
pub(crate) mod identity;
pub(crate) mod invite;
pub(crate) mod proofs;
pub(crate) mod renewal;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod tls;

pub(crate) use certificates::{NodeIdentity, NodeKey, PeerCertificate, PkiError, ZoneCa};
pub(crate) use identity::MembershipProofs;
pub use identity::{Fingerprint, ZoneId};
pub use invite::{Invite, Token};
pub(crate) use invite::{MAX_ADDRESSES, TokenHash, check_address, check_name};
