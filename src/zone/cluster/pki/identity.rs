//! Zone ids, the DNS names in certificates, fingerprints and membership proofs.

use std::fmt;

use ring::digest;

use crate::cluster::raft::MemberId;

/// The suffix of all zone names. It is not a public DNS domain.
const SUFFIX: &str = ".zone.nexus";

/// A zone's id, chosen at random when the zone is created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ZoneId(pub [u8; 16]);

/// SHA-256 of a DER certificate or of a public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Fingerprint(pub [u8; 32]);

/// The text is not an id: it has the wrong length, or a character other than `0-9a-f`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid id: expected {expected} lower-case hexadecimal digits")]
pub struct ParseIdError {
    /// The required number of digits.
    pub expected: usize,
}

impl ZoneId {
    /// Parses 32 lower-case hexadecimal digits.
    pub fn parse(text: &str) -> Result<ZoneId, ParseIdError> {
        parse_hex(text).map(ZoneId)
    }

    /// Returns `<zone>.zone.nexus`, the server name that a joining node uses for any member.
    pub(crate) fn dns_name(self) -> String {
        format!("{self}{SUFFIX}")
    }

    /// Returns `<member>.<zone>.zone.nexus`, the name in a member's certificate.
    pub(crate) fn member_dns_name(self, member: MemberId) -> String {
        format!("{member}.{self}{SUFFIX}")
    }
}

/// Parses a zone's or a member's DNS name.
pub(crate) fn parse_dns_name(name: &str) -> Option<(ZoneId, Option<MemberId>)> {
    let labels = name.strip_suffix(SUFFIX)?;
    match labels.split_once('.') {
        None => Some((ZoneId::parse(labels).ok()?, None)),
        Some((member, zone)) => {
            let member = parse_hex(member).ok().map(u64::from_be_bytes)?;
            Some((ZoneId::parse(zone).ok()?, Some(MemberId(member))))
        }
    }
}

impl Fingerprint {
    /// Computes the fingerprint of `der`.
    pub fn of(der: &[u8]) -> Fingerprint {
        Fingerprint(sha256(&[der]))
    }
}

/// Computes the SHA-256 of the concatenated `parts`.
pub(crate) fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = digest::Context::new(&digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    let mut out = [0; 32];
    out.copy_from_slice(context.finish().as_ref());
    out
}

impl fmt::Display for ZoneId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// Parses exactly `N` bytes of hexadecimal digits. Only lower case is accepted, so that each value has one spelling.
fn parse_hex<const N: usize>(text: &str) -> Result<[u8; N], ParseIdError> {
    let invalid = ParseIdError { expected: N * 2 };
    let nibble = |digit: u8| match digit {
        b'0'..=b'9' => Ok(digit - b'0'),
        b'a'..=b'f' => Ok(digit - b'a' + 10),
        _ => Err(invalid),
    };
    if text.len() != N * 2 {
        return Err(invalid);
    }
    let mut out = [0; N];
    for (byte, [high, low]) in out.iter_mut().zip(text.as_bytes().as_chunks::<2>().0) {
        *byte = (nibble(*high)? << 4) | nibble(*low)?;
    }
    Ok(out)
}

/// MACs in a certificate which prove that its signer knew zone secrets that removed members do not. Zero marks an
/// unused slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct MembershipProofs([u64; MembershipProofs::MAX]);

impl MembershipProofs {
    /// Maximum number of proofs in a certificate.
    pub(super) const MAX: usize = 16;

    /// Returns whether the set contains this proof.
    pub(super) fn has(&self, proof: u64) -> bool {
        proof != 0 && self.0.contains(&proof)
    }

    /// Parses the output of `Display`, skipping words that are not numbers.
    pub(crate) fn parse(text: &str) -> MembershipProofs {
        text.split(' ').filter_map(|word| u64::from_str_radix(word, 16).ok()).collect()
    }
}

impl FromIterator<u64> for MembershipProofs {
    fn from_iter<I: IntoIterator<Item = u64>>(proofs: I) -> MembershipProofs {
        let mut proofs = proofs.into_iter();
        MembershipProofs(std::array::from_fn(|_| proofs.next().unwrap_or(0)))
    }
}

impl fmt::Display for MembershipProofs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().filter(|proof| **proof != 0).try_for_each(|proof| write!(f, "{proof:x} "))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn dns_names_round_trip_and_invalid_ones_are_rejected() {
        let (zone, member) = (ZoneId([0xab; 16]), MemberId(0x1234));
        assert_eq!(ZoneId::parse(&zone.to_string()), Ok(zone));
        assert_eq!(parse_dns_name(&zone.dns_name()), Some((zone, None)));
        let name = zone.member_dns_name(member);
        assert_eq!(name, format!("0000000000001234.{}.zone.nexus", "ab".repeat(16)));
        assert_eq!(parse_dns_name(&name), Some((zone, Some(member))));
        assert!(name.len() <= 64, "fits a common name");
        for invalid in ["", ".zone.nexus", "zone.nexus", "example.org", &name.to_uppercase(), &format!("a.{name}")] {
            assert_eq!(parse_dns_name(invalid), None, "{invalid}");
        }
        assert_eq!(ZoneId::parse(&"g".repeat(32)), Err(ParseIdError { expected: 32 }));
        assert_eq!(ZoneId::parse("é"), Err(ParseIdError { expected: 32 }));
    }

    #[test]
    fn fingerprints_are_sha_256() {
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(Fingerprint::of(b"").to_string(), empty);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_member_name_round_trips(zone in any::<[u8; 16]>(), member in any::<u64>()) {
            let (zone, member) = (ZoneId(zone), MemberId(member));
            prop_assert_eq!(parse_dns_name(&zone.member_dns_name(member)), Some((zone, Some(member))));
        }

        #[test]
        fn membership_proofs_round_trip(proofs in prop::collection::vec(1..=u64::MAX, 0..=MembershipProofs::MAX)) {
            let proofs: MembershipProofs = proofs.into_iter().collect();
            prop_assert_eq!(MembershipProofs::parse(&proofs.to_string()), proofs);
        }
    }
}
