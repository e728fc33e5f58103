//! Invitations to a zone.
//!
//! The input is either pasted text, or the addresses, a NUL and the payload without its checksum and base64 encoding.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nexus_kernel::Timestamp;
use nexus_zone::cluster::pki::{Fingerprint, Invite, Token, ZoneId};

pub fn seeds() -> Vec<Vec<u8>> {
    let invite = Invite {
        addresses: vec!["node-1.example.org:7420".into(), "[fd00::1]:7420".into()],
        zone: ZoneId([5; 16]),
        zone_name: "Straße".into(),
        ca: Fingerprint([6; 32]),
        token: Token([7; 32]),
        expires_s: 1000,
    };
    let text = invite.to_text().unwrap();
    let payload = URL_SAFE_NO_PAD.decode(text.rsplit_once('/').unwrap().1).unwrap();
    let fields = [invite.addresses.join(",").as_bytes(), b"\0", &payload[..payload.len() - 4]].concat();
    vec![fields, format!("Use <{}\n> {}>, please.", &text[..70], &text[70..]).into(), text.into()]
}

fn to_text(input: &[u8]) -> String {
    let Some(at) = input.iter().position(|byte| *byte == 0) else { return String::from_utf8_lossy(input).into() };
    let (addresses, payload) = (String::from_utf8_lossy(&input[..at]), &input[at + 1..]);
    let crc = crc32c::crc32c(&[addresses.as_bytes(), payload].concat());
    format!("nexus://{addresses}/join/{}", URL_SAFE_NO_PAD.encode([payload, &crc.to_be_bytes()].concat()))
}

pub fn run(input: &[u8]) -> bool {
    let Ok(invite) = Invite::parse(&to_text(input), Timestamp::default()) else { return false };
    assert_eq!(Invite::parse_any_age(&invite.to_text().unwrap()), Ok(invite));
    true
}
