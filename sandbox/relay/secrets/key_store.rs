//! Writes the trust store of Java, which reads no PEM file.

use std::collections::BTreeSet;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use rustls::RootCertStore;

/// The magic number and the version of JKS, the format that every release of Java reads.
const HEADER: [u8; 8] = [0xfe, 0xed, 0xfe, 0xed, 0, 0, 0, 2];
const TRUSTED_CERTIFICATE: u32 = 2;
/// That of every JDK's own store. It only enters the checksum, as does the phrase that the format prescribes.
const PASSWORD: &str = "changeit";
const CHECKSUM_PHRASE: &[u8] = b"Mighty Aphrodite";

/// The certificates of a JDK's store. Both JKS and PKCS #12 without a password have them in plain DER.
pub(super) fn certificates_in(store: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    // A SEQUENCE with two bytes of length.
    for start in memchr::memmem::find_iter(store, b"\x30\x82") {
        if let Some(rest @ [_, _, high, low, 0x30, ..]) = store.get(start..)
            && let Some(der) = rest.get(..4 + usize::from(u16::from_be_bytes([*high, *low])))
            && RootCertStore::empty().add(der.into()).is_ok()
        {
            found.push(der);
        }
    }
    found
}

pub(super) fn write(certificates: &BTreeSet<&[u8]>) -> Vec<u8> {
    let mut store = HEADER.to_vec();
    store.extend((certificates.len() as u32).to_be_bytes());
    for (alias, der) in certificates.iter().enumerate() {
        let created_ms = 0_u64;
        store.extend(TRUSTED_CERTIFICATE.to_be_bytes());
        add_text(&mut store, &alias.to_string());
        store.extend(created_ms.to_be_bytes());
        add_text(&mut store, "X.509");
        store.extend((der.len() as u32).to_be_bytes());
        store.extend_from_slice(der);
    }
    let password: Vec<u8> = PASSWORD.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let checksum = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password.as_slice(), CHECKSUM_PHRASE, &store].concat());
    store.extend_from_slice(checksum.as_ref());
    store
}

fn add_text(store: &mut Vec<u8>, text: &str) {
    store.extend((text.len() as u16).to_be_bytes());
    store.extend_from_slice(text.as_bytes());
}
