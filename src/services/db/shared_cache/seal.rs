//! [`Seal`]: names, encrypts and authenticates one entry of the shared cache.
//!
//! The name and the cipher's key are each an HMAC-SHA256, under the epoch's secret, of the revision, the incarnation and the
//! entry's key. An entry is a random nonce, followed by its expiry and its value in AES-256-GCM.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::SystemRandom;

use super::Key;
use super::epoch::Epoch;
use crate::util::hex;

/// Releases share no entries, so each may change what they mean.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

pub(crate) struct Seal {
    name: String,
    cipher: LessSafeKey,
}

/// Why an entry is not used.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    NotAuthentic,
    Expired,
}

impl Seal {
    pub(super) fn new(epoch: &Epoch, key: &Key<'_>) -> Option<Seal> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &epoch.secret);
        let derive = |purpose: &str| {
            // JSON keeps the fields apart, whatever they contain.
            let input = serde_json::to_vec(&(purpose, RELEASE, epoch.stamp.revision, &epoch.stamp.incarnation, key));
            Some(hmac::sign(&secret, &input.ok()?))
        };
        let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, derive("cipher")?.as_ref()).ok()?);
        Some(Seal { name: format!("nexus:entry:{}", hex(derive("name")?.as_ref())), cipher })
    }

    /// The entry's key in the cache store.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn close(&self, value: &[u8], expires_sec: i64) -> Option<Vec<u8>> {
        let nonce: [u8; NONCE_LEN] = ring::rand::generate(&SystemRandom::new()).ok()?.expose();
        let mut body = [expires_sec.to_be_bytes().as_slice(), value].concat();
        self.cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut body).ok()?;
        Some([nonce.as_slice(), &body].concat())
    }

    pub(super) fn open(&self, sealed: &[u8], now_sec: i64) -> Result<Vec<u8>, Refusal> {
        let (nonce, body) = sealed.split_first_chunk().ok_or(Refusal::NotAuthentic)?;
        let mut body = body.to_vec();
        let plain = self.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut body);
        let plain = plain.map_err(|_| Refusal::NotAuthentic)?;
        let (expires_sec, value) = plain.split_first_chunk().ok_or(Refusal::NotAuthentic)?;
        if now_sec < i64::from_be_bytes(*expires_sec) { Ok(value.to_vec()) } else { Err(Refusal::Expired) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::Stamp;

    const BOB: Key<'_> = Key::Relations { user: "bob" };

    fn seal(revision: u64, incarnation: &str, secret: u8, key: &Key<'_>) -> Seal {
        let stamp = Stamp { revision, incarnation: incarnation.into() };
        Seal::new(&Epoch { stamp, secret: vec![secret; 32] }, key).unwrap()
    }

    #[test]
    fn an_entry_is_bound_to_its_key_revision_epoch_and_expiry() {
        let own = seal(7, "a", 1, &BOB);
        let sealed = own.close(b"value", 100).unwrap();
        assert_eq!(seal(7, "a", 1, &BOB).open(&sealed, 99).unwrap(), b"value");
        assert_eq!(own.open(&sealed, 100), Err(Refusal::Expired));
        for other in [
            seal(8, "a", 1, &BOB),
            seal(7, "b", 1, &BOB),
            seal(7, "a", 2, &BOB),
            seal(7, "a", 1, &Key::Relations { user: "eve" }),
            seal(7, "a", 1, &Key::Login { token: "bob" }),
        ] {
            assert_ne!(other.name(), own.name());
            assert_eq!(other.open(&sealed, 99), Err(Refusal::NotAuthentic));
        }
    }

    #[test]
    fn a_changed_or_truncated_entry_is_refused() {
        let seal = seal(7, "a", 1, &BOB);
        let sealed = seal.close(b"value", 100).unwrap();
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(seal.open(&changed, 0), Err(Refusal::NotAuthentic));
            assert_eq!(seal.open(&sealed[..at], 0), Err(Refusal::NotAuthentic));
        }
    }
}
