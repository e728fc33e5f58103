//! Invitations: single-use join tokens, and their text form for copy and paste.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nexus_kernel::Timestamp;
use ring::rand::{SecureRandom, SystemRandom};

use super::identity::{Fingerprint, ZoneId, sha256};

const SCHEME: &str = "nexus://";
const PATH: &str = "/join/";
const VERSION: u8 = 1;
/// Size of the payload before the zone's name: version, zone id, CA fingerprint, token, expiry and name length.
const FIXED_LEN: usize = 1 + 16 + 32 + 32 + 8 + 1;
/// Maximum length of an invitation's text, in bytes.
pub(crate) const MAX_TEXT: usize = 4 << 10;
/// Maximum number of addresses of a node or in an invitation.
pub(crate) const MAX_ADDRESSES: usize = 16;
/// Maximum length of a zone's or member's name, in bytes.
pub(crate) const MAX_NAME: usize = 255;

/// A secret of 32 random bytes that allows one join.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub [u8; 32]);

/// The hash of a token. A zone stores only this, so reading its metadata does not reveal usable tokens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct TokenHash(pub [u8; 32]);

/// Everything that a node needs to join a zone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invite {
    /// Between 1 and `MAX_ADDRESSES` member addresses as `HOST:PORT`, in order of preference.
    pub addresses: Vec<String>,
    /// The zone's id.
    pub zone: ZoneId,
    /// The zone's name, at most 255 bytes.
    pub zone_name: String,
    /// The fingerprint of the zone's CA, the only one that the joining node trusts.
    pub ca: Fingerprint,
    /// The single-use token.
    pub token: Token,
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// Why an invitation cannot be parsed or created.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InviteError {
    /// The text is not an invitation.
    #[error("not an invitation: it should look like nexus://HOST:PORT/join/...; copy it as `invite` printed it")]
    NotAnInvite,
    /// The text is truncated.
    #[error("the invitation is truncated; copy all of it")]
    Cut,
    /// The text is corrupted.
    #[error("the invitation is mistyped: its checksum is wrong; copy it as `invite` printed it")]
    Mistyped,
    /// The invitation has a newer format version.
    #[error("the invitation has version {0}, but this build supports only {VERSION}; upgrade Nexus")]
    Version(u8),
    /// An address is not `HOST:PORT`.
    #[error("the invitation's address {0:?} is not HOST:PORT")]
    Address(String),
    /// The invitation has expired.
    #[error("the invitation has expired; ask for a new one")]
    Expired {
        /// Expiry time, in seconds since the Unix epoch.
        at_s: u64,
    },
    /// The invitation cannot be created, for the given reason.
    #[error("cannot make an invitation: {0}")]
    Make(String),
}

impl Token {
    /// Generates a token. Fails only if the system's random number generator does.
    pub(crate) fn create() -> Result<Token, InviteError> {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).map_err(|_| InviteError::Make("no random numbers".into()))?;
        Ok(Token(bytes))
    }

    /// Returns the hash that the zone stores.
    pub(crate) fn hash(&self) -> TokenHash {
        TokenHash(sha256(&[b"nexus invite token 1", &self.0]))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

impl Invite {
    /// Formats the invitation as `nexus://HOST:PORT[,HOST:PORT]/join/<base64url>`.
    ///
    /// The last part holds the other fields, and a CRC-32C of them and of the addresses. Fails if an address or the
    /// name is invalid, or if there are no addresses or too many.
    pub fn to_text(&self) -> Result<String, InviteError> {
        if self.addresses.is_empty() || self.addresses.len() > MAX_ADDRESSES {
            return Err(InviteError::Make(format!("it needs 1 to {MAX_ADDRESSES} addresses")));
        }
        if let Some(wrong) = self.addresses.iter().find(|address| !check_address(address)) {
            return Err(InviteError::Address(wrong.clone()));
        }
        let name_len = match u8::try_from(self.zone_name.len()) {
            Ok(len) if check_name(&self.zone_name) => len,
            _ => return Err(InviteError::Make("the zone's name is empty, too long, or has control characters".into())),
        };
        let addresses = self.addresses.join(",");
        let mut payload = vec![VERSION];
        payload.extend_from_slice(&self.zone.0);
        payload.extend_from_slice(&self.ca.0);
        payload.extend_from_slice(&self.token.0);
        payload.extend_from_slice(&self.expires_s.to_be_bytes());
        payload.push(name_len);
        payload.extend_from_slice(self.zone_name.as_bytes());
        payload.extend_from_slice(&checksum(&addresses, &payload).to_be_bytes());
        let text = format!("{SCHEME}{addresses}{PATH}{}", URL_SAFE_NO_PAD.encode(payload));
        if text.len() > MAX_TEXT {
            return Err(InviteError::Make("its addresses are too long".into()));
        }
        Ok(text)
    }

    /// Parses the output of [`Invite::to_text`], and rejects an invitation that has expired by `now`.
    ///
    /// Tolerates copy and paste: surrounding quotes, brackets, punctuation and words are ignored, as are line wraps.
    pub fn parse(text: &str, now: Timestamp) -> Result<Invite, InviteError> {
        let invite = Invite::parse_any_age(text)?;
        if u64::try_from(now.sec).unwrap_or(0) >= invite.expires_s {
            return Err(InviteError::Expired { at_s: invite.expires_s });
        }
        Ok(invite)
    }

    /// Parses an invitation like [`Invite::parse`], without checking its expiry.
    pub fn parse_any_age(text: &str) -> Result<Invite, InviteError> {
        let start = text.to_ascii_lowercase().find(SCHEME).filter(|_| text.len() <= 4 * MAX_TEXT);
        let Some(rest) = start.and_then(|start| text.get(start + SCHEME.len()..)) else {
            return Invite::parse_exact(text.trim());
        };
        // Only the checksum tells where a wrapped invitation ends and the next word begins.
        let (mut joined, mut result) = (SCHEME.to_owned(), Err(InviteError::Cut));
        for piece in rest.split(is_paste_artifact).filter(|piece| !piece.is_empty()) {
            joined.push_str(piece);
            result = Invite::parse_exact(joined.trim_end_matches(|c| !is_base64url(c)));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn parse_exact(text: &str) -> Result<Invite, InviteError> {
        if text.len() > MAX_TEXT {
            return Err(InviteError::NotAnInvite);
        }
        let rest = match text.strip_prefix(SCHEME) {
            Some(rest) => rest,
            None if !text.is_empty() && SCHEME.starts_with(text) => return Err(InviteError::Cut),
            None => return Err(InviteError::NotAnInvite),
        };
        let Some((addresses, encoded)) = rest.split_once(PATH) else {
            let cut = !rest.contains('/') || PATH.starts_with(rest.trim_start_matches(|c| c != '/'));
            return Err(if cut { InviteError::Cut } else { InviteError::NotAnInvite });
        };
        if !encoded.chars().all(is_base64url) {
            return Err(InviteError::Mistyped);
        }
        // Text truncated within a base64 group may not decode. Decode the complete groups to classify the error.
        let whole = encoded.len() / 4 * 4;
        let payload = match URL_SAFE_NO_PAD.decode(encoded) {
            Ok(payload) => payload,
            Err(_) => {
                let before = encoded.get(..whole).unwrap_or_default();
                let before = URL_SAFE_NO_PAD.decode(before).map_err(|_| InviteError::Mistyped)?;
                return Err(if declared_len(&before).is_none_or(|declared_len| before.len() < declared_len) {
                    InviteError::Cut
                } else {
                    InviteError::Mistyped
                });
            }
        };
        match payload.first() {
            Some(&VERSION) | None => {}
            Some(version) => return Err(InviteError::Version(*version)),
        }
        if declared_len(&payload).is_none_or(|declared_len| payload.len() < declared_len) {
            return Err(InviteError::Cut);
        }
        let (signed, crc) = payload.split_last_chunk::<4>().ok_or(InviteError::Cut)?;
        if declared_len(&payload) != Some(payload.len()) || checksum(addresses, signed) != u32::from_be_bytes(*crc) {
            return Err(InviteError::Mistyped);
        }
        let addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        if let Some(wrong) = addresses.iter().find(|address| !check_address(address)) {
            return Err(InviteError::Address(wrong.clone()));
        }
        if addresses.len() > MAX_ADDRESSES {
            return Err(InviteError::Mistyped);
        }
        let mut reader = signed.get(1..).unwrap_or_default();
        let zone = ZoneId(take(&mut reader)?);
        let ca = Fingerprint(take(&mut reader)?);
        let token = Token(take(&mut reader)?);
        let expires_s = u64::from_be_bytes(take(&mut reader)?);
        let [_] = take(&mut reader)?;
        let zone_name = String::from_utf8(reader.to_vec()).map_err(|_| InviteError::Mistyped)?;
        if !check_name(&zone_name) {
            return Err(InviteError::Mistyped);
        }
        Ok(Invite { addresses, zone, zone_name, ca, token, expires_s })
    }
}

fn is_base64url(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

/// Characters that terminals, mail and chat programs put into or around a long word: white space, quoting marks,
/// line continuations, soft hyphens and zero-width characters.
fn is_paste_artifact(c: char) -> bool {
    c.is_whitespace()
        || matches!(
            c,
            '<' | '>' | '|' | '"' | '\'' | '`' | '\\' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'
        )
}

/// Returns the total length that a payload declares.
fn declared_len(payload: &[u8]) -> Option<usize> {
    payload.get(FIXED_LEN - 1).map(|name| FIXED_LEN + usize::from(*name) + 4)
}

fn take<const N: usize>(reader: &mut &[u8]) -> Result<[u8; N], InviteError> {
    let (taken, rest) = reader.split_first_chunk::<N>().ok_or(InviteError::Cut)?;
    *reader = rest;
    Ok(*taken)
}

fn checksum(addresses: &str, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(addresses.as_bytes()), payload)
}

/// Returns whether `name` is a valid zone or member name: 1 to 255 bytes without control characters.
pub(crate) fn check_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= MAX_NAME && !name.chars().any(char::is_control)
}

/// Returns whether `text` is `HOST:PORT`: a DNS name, an IPv4 address or a bracketed IPv6 address, and a port from 1 to
/// 65535.
pub(crate) fn check_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let digits = !port.is_empty() && port.len() <= 5 && port.bytes().all(|byte| byte.is_ascii_digit());
    if !digits || port.starts_with('0') || port.parse::<u16>().is_err() {
        return false;
    }
    if let Some(inner) = host.strip_prefix('[') {
        return inner.strip_suffix(']').is_some_and(|inner| inner.parse::<std::net::Ipv6Addr>().is_ok());
    }
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    host.len() <= 253 && host.split('.').all(label)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn invite() -> Invite {
        Invite {
            addresses: vec!["node-1.example.org:7420".into(), "[fd00::1]:7420".into()],
            zone: ZoneId([5; 16]),
            zone_name: "Straße".into(),
            ca: Fingerprint([6; 32]),
            token: Token([7; 32]),
            expires_s: 1000,
        }
    }

    fn at(sec: i64) -> Timestamp {
        Timestamp { sec, nsec: 0 }
    }

    #[test]
    fn an_invitation_round_trips_until_it_expires() {
        let text = invite().to_text().unwrap();
        assert!(text.starts_with("nexus://node-1.example.org:7420,[fd00::1]:7420/join/"), "{text}");
        assert_eq!(Invite::parse(&format!(" {text}\n"), at(999)), Ok(invite()));
        assert_eq!(Invite::parse(&text, at(1000)), Err(InviteError::Expired { at_s: 1000 }));
        assert_eq!(Invite::parse_any_age(&text), Ok(invite()));
        assert!(!format!("{:?}", invite()).contains("7, 7"), "Debug output must not reveal the token");
        assert_ne!(Token([7; 32]).hash().0, [7; 32]);
    }

    #[test]
    fn a_pasted_invitation_is_accepted() {
        let text = invite().to_text().unwrap();
        let wrapped = |gap: &str| {
            let lines: Vec<_> = text.as_bytes().chunks(27).map(String::from_utf8_lossy).collect();
            lines.join(gap)
        };
        for pasted in [
            format!("\"{text}\""),
            format!("'{text}',"),
            format!("`{text}`"),
            format!("<{text}>."),
            format!("({text})!"),
            format!("\u{201c}{text}\u{201d}"),
            format!("\u{feff}{text}\u{a0}\r\n"),
            format!("Join with {text}. Thanks"),
            text.replacen('n', "N", 1),
            wrapped("\n"),
            wrapped("\r\n> "),
            wrapped(" \\\n  "),
            wrapped("\u{200b}"),
        ] {
            assert_eq!(Invite::parse(&pasted, at(0)), Ok(invite()), "{pasted}");
        }
        assert_eq!(Invite::parse(&format!("<{}>", &text[..text.len() - 8]), at(0)), Err(InviteError::Cut));
    }

    #[test]
    fn truncation_and_corruption_are_distinguished() {
        let text = invite().to_text().unwrap();
        for cut in 1..text.len() {
            assert_eq!(Invite::parse(&text[..cut], at(0)), Err(InviteError::Cut), "{}", &text[..cut]);
        }
        let start = text.find(PATH).unwrap() + PATH.len();
        for place in SCHEME.len()..text.len() {
            for other in *b"A_9z" {
                let mut bytes = text.clone().into_bytes();
                if std::mem::replace(&mut bytes[place], other) == other {
                    continue;
                }
                let changed = String::from_utf8(bytes).unwrap();
                let error = Invite::parse(&changed, at(0)).unwrap_err();
                match place {
                    // The first two characters encode the version.
                    place if place == start || place == start + 1 => {}
                    place if place > start => {
                        assert!(matches!(error, InviteError::Mistyped | InviteError::Cut), "{changed}: {error:?}")
                    }
                    _ => assert_ne!(error, InviteError::Version(0), "{changed}"),
                }
            }
        }
        assert_eq!(Invite::parse(&format!("{text}AAAA"), at(0)), Err(InviteError::Mistyped));
        for other in ["", "hello", "https://example.org/join/x", "nexus://a:1/leave/x"] {
            assert_eq!(Invite::parse(other, at(0)), Err(InviteError::NotAnInvite), "{other}");
        }
    }

    #[test]
    fn invalid_fields_are_not_formatted() {
        let with = |change: fn(&mut Invite)| {
            let mut invite = invite();
            change(&mut invite);
            invite.to_text()
        };
        assert!(matches!(with(|invite| invite.addresses.clear()), Err(InviteError::Make(_))));
        assert!(matches!(with(|invite| invite.addresses[0] = "a b:1".into()), Err(InviteError::Address(_))));
        assert!(matches!(with(|invite| invite.zone_name = "x".repeat(256)), Err(InviteError::Make(_))));
        assert!(matches!(with(|invite| invite.zone_name = "a\nb".into()), Err(InviteError::Make(_))));
        for good in ["a:1", "10.0.0.1:65535", "[::1]:80", "a-b.c_d:7420"] {
            assert!(check_address(good), "{good}");
        }
        for bad in ["", "a", ":1", "a:", "a:0", "a:01", "a:65536", "::1:80", "[a]:1", "a..b:1", "a,b:1", "a:+1", "é:1"]
        {
            assert!(!check_address(bad), "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_valid_invitation_round_trips(
            addresses in prop::collection::vec("[a-z0-9]{1,12}(\\.[a-z]{1,8}){0,2}:[1-9][0-9]{0,3}", 1..=MAX_ADDRESSES),
            zone_name in "\\PC{1,60}",
            (zone, ca, token, expires_s) in any::<([u8; 16], [u8; 32], [u8; 32], u64)>(),
        ) {
            let (zone, ca, token) = (ZoneId(zone), Fingerprint(ca), Token(token));
            let invite = Invite { addresses, zone, zone_name, ca, token, expires_s };
            prop_assert_eq!(Invite::parse_any_age(&invite.to_text().unwrap()), Ok(invite));
        }

        #[test]
        fn arbitrary_text_is_rejected_without_a_panic(text in "\\PC{0,8}(nexus://)?\\PC{0,20}(/join/)?\\PC{0,200}") {
            prop_assert!(Invite::parse_any_age(&text).is_err());
        }
    }
}
