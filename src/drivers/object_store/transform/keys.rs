//! Keys that encrypt objects and their names.
//!
//! A key ring is text with one key per line: `name:KEY` or `KEY`, in hex or base64. The first key encrypts new objects,
//! and all keys decrypt. The last key encrypts object names, so it must stay for the life of the store. To rotate keys,
//! add a line at the top.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::KeyId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use ring::hmac;

/// Bytes of a key.
const KEY_BYTES: usize = 32;
/// The most keys in a ring.
const MAX_KEYS: usize = 64;
/// Rounds of the permutation that encrypts names.
const ROUNDS: u8 = 8;

/// A secret of 32 bytes.
#[derive(Clone)]
pub(crate) struct Key {
    master: [u8; KEY_BYTES],
    id: KeyId,
}

/// All keys of a store.
#[derive(Clone)]
pub struct KeyRing {
    keys: Vec<Key>,
}

struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

/// Derives `N` bytes from a key for one purpose, with HKDF.
fn derive<const N: usize>(master: &[u8], salt: &[u8], purpose: &[&[u8]]) -> Option<[u8; N]> {
    let mut out = [0; N];
    let prk = Salt::new(HKDF_SHA256, salt).extract(master);
    prk.expand(purpose, Length(N)).ok()?.fill(&mut out).ok()?;
    Some(out)
}

impl Key {
    /// A key from its bytes.
    fn new(master: [u8; KEY_BYTES]) -> Option<Key> {
        let id = derive(&master, &[], &[b"nexus key id"])?;
        Some(Key { master, id })
    }

    /// The key's public id.
    pub(super) fn id(&self) -> KeyId {
        self.id
    }

    /// The cipher for one object. Each object has its own salt, and so its own key.
    pub(super) fn cipher(&self, salt: &[u8], id: BlobId) -> Option<Cipher> {
        let bytes: [u8; KEY_BYTES] = derive(&self.master, salt, &[b"nexus object", &id.0.to_be_bytes()])?;
        UnboundKey::new(&AES_256_GCM, &bytes).ok().map(|key| Cipher(LessSafeKey::new(key)))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(secret)")
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        self.master.fill(0);
        // Keeps the compiler from removing the zeroing as a dead store.
        std::hint::black_box(&self.master);
    }
}

impl KeyRing {
    /// Parses a key ring. The error message never contains a secret.
    pub fn parse(text: &str) -> Result<KeyRing, String> {
        let mut keys = Vec::new();
        for (number, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
            let line = line.trim_matches(is_padding);
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let bad =
                || format!("line {} is not a key: write 32 bytes as name:64 hex digits, or in base64", number + 1);
            keys.push(key_bytes(line).and_then(Key::new).ok_or_else(bad)?);
        }
        if keys.is_empty() {
            return Err("there is no key: write one like name:64 hex digits".to_owned());
        }
        if keys.len() > MAX_KEYS {
            return Err(format!("there are more than {MAX_KEYS} keys"));
        }
        Ok(KeyRing { keys })
    }

    /// The key that encrypts.
    pub(super) fn first(&self) -> Option<&Key> {
        self.keys.first()
    }

    /// The id of the key that encrypts names. It stays the same for the life of a store.
    pub fn names_id(&self) -> Option<KeyId> {
        self.keys.last().map(Key::id)
    }

    /// The ids of the keys, in the order of their lines.
    pub(super) fn ids(&self) -> Vec<KeyId> {
        self.keys.iter().map(Key::id).collect()
    }

    /// The key with this id.
    pub(super) fn find(&self, id: KeyId) -> Option<&Key> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// The cipher for object names.
    pub(super) fn names(&self) -> Option<NameCipher> {
        let key = self.keys.last()?;
        derive::<KEY_BYTES>(&key.master, &[], &[b"nexus names"])
            .map(|bytes| NameCipher(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyRing({} secrets)", self.keys.len())
    }
}

/// Whitespace, invisible characters and quotes, which copy and paste leave around a key.
fn is_padding(c: char) -> bool {
    c.is_whitespace() || "\u{feff}\u{200b}\"'“”‘’".contains(c)
}

/// The key on a line, with or without a name before it and a comment after it.
fn key_bytes(line: &str) -> Option<[u8; KEY_BYTES]> {
    let decode = |text: &str| {
        let text = text.split('#').next()?.trim_matches(is_padding);
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
        let is_pairs = digits.split(':').all(|pair| pair.len() == 2);
        let digits = digits.replace(|c: char| c.is_whitespace() || is_pairs && c == ':', "");
        hex::FromHex::from_hex(digits).ok().or_else(|| unbase64(text))
    };
    line.split_once(':').and_then(|(_, key)| decode(key)).or_else(|| decode(line))
}

/// Decodes either base64 alphabet. Text with only hex digits is taken for a truncated hex key.
fn unbase64(text: &str) -> Option<[u8; KEY_BYTES]> {
    if text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let standard = text.trim_end_matches('=').replace('-', "+").replace('_', "/");
    STANDARD_NO_PAD.decode(standard).ok()?.try_into().ok()
}

/// AES-256-GCM with the key of one object. Each `number` is a nonce, and must be used for only one message.
pub(super) struct Cipher(LessSafeKey);

impl Cipher {
    /// Encrypts in place, and adds the tag.
    pub(super) fn seal(&self, number: u64, context: &[u8], data: &mut Vec<u8>) -> Option<()> {
        self.0.seal_in_place_append_tag(nonce(number), Aad::from(context), data).ok()
    }

    /// Decrypts in place. Returns `None` if authentication fails.
    pub(super) fn open<'d>(&self, number: u64, context: &[u8], data: &'d mut [u8]) -> Option<&'d mut [u8]> {
        self.0.open_in_place(nonce(number), Aad::from(context), data).ok()
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    for (to, from) in bytes.iter_mut().skip(4).zip(number.to_be_bytes()) {
        *to = from;
    }
    Nonce::assume_unique_for_key(bytes)
}

/// A keyed pseudorandom permutation of 64-bit numbers: a Feistel network with HMAC-SHA256 rounds.
pub(super) struct NameCipher(hmac::Key);

impl NameCipher {
    pub(super) fn encrypt(&self, id: BlobId) -> BlobId {
        let (mut left, mut right) = halves(id.0);
        for round in 0..ROUNDS {
            (left, right) = (right, left ^ self.round(round, right));
        }
        BlobId(whole(left, right))
    }

    pub(super) fn decrypt(&self, hidden: BlobId) -> BlobId {
        let (mut left, mut right) = halves(hidden.0);
        for round in (0..ROUNDS).rev() {
            (left, right) = (right ^ self.round(round, left), left);
        }
        BlobId(whole(left, right))
    }

    fn round(&self, round: u8, half: u32) -> u32 {
        let [a, b, c, d] = half.to_be_bytes();
        let tag = hmac::sign(&self.0, &[round, a, b, c, d]);
        tag.as_ref().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }
}

fn halves(number: u64) -> (u32, u32) {
    ((number >> 32) as u32, number as u32)
}

fn whole(left: u32, right: u32) -> u64 {
    (u64::from(left) << 32) | u64::from(right)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_are_a_permutation() {
        let ring = KeyRing::parse(&format!("a:{}", "5a".repeat(32))).unwrap();
        let names = ring.names().unwrap();
        let mut hidden: Vec<u64> = (0..2000).map(|n| names.encrypt(BlobId(n)).0).collect();
        for (n, name) in hidden.iter().enumerate() {
            assert_eq!(names.decrypt(BlobId(*name)), BlobId(n as u64));
        }
        hidden.sort_unstable();
        hidden.dedup();
        assert_eq!(hidden.len(), 2000);
        let near = hidden.windows(2).filter(|pair| pair[1] - pair[0] < 1 << 32).count();
        assert!(near < 20, "{near} names are adjacent");
    }

    #[test]
    fn an_invalid_ring_is_refused_without_revealing_it() {
        let good = "0123456789abcdefABCDEF".repeat(3)[..64].to_owned();
        assert!(KeyRing::parse(&format!("# two\n new: {good}\n\nold:{good}\n")).is_ok());
        assert!(KeyRing::parse(&good).is_ok(), "a key needs no name");
        let bad = [
            "",
            "\n#\n",
            &good[1..],
            "a:",
            &format!("a:{}", &good[1..]),
            &format!("a:{good}0"),
            &format!("a:{}g", &good[1..]),
        ];
        for text in bad {
            let problem = KeyRing::parse(text).unwrap_err();
            assert!(!problem.contains("0123"), "{problem}");
        }
        assert!(!format!("{:?}", KeyRing::parse(&format!("a:{good}")).unwrap()).contains("12"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn hex_and_base64_give_the_same_key(key in any::<[u8; KEY_BYTES]>()) {
            for text in [hex::encode(key), STANDARD_NO_PAD.encode(key)] {
                prop_assert_eq!(key_bytes(&format!("name:{text}")), Some(key));
            }
        }

        #[test]
        fn parsing_a_ring_never_panics(text in any::<String>()) {
            let _ = KeyRing::parse(&text);
        }
    }
}
