//! The records of pax extended headers, and the forms of their values.

use std::io;
use std::str::FromStr;

use nexus_kernel::Timestamp;
use nexus_kernel::model::{XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};
use percent_encoding::percent_decode;

use super::invalid;

/// The keyword of each ACL, with the name of its extended attribute.
pub(super) const ACL_KEYS: [(&[u8], &[u8]); 2] =
    [(b"SCHILY.acl.access", XATTR_ACL_ACCESS), (b"SCHILY.acl.default", XATTR_ACL_DEFAULT)];
pub(super) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

const NANOS_PER_SEC: u32 = 1_000_000_000;

/// Appends the record `LENGTH KEY=VALUE\n`, whose length counts its own digits.
pub(super) fn push(records: &mut Vec<u8>, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
    let (key, value) = (key.as_ref(), value.as_ref());
    let (rest, digits) = (key.len() + value.len() + 3, |number: usize| number.to_string().len());
    let length = rest + digits(rest + digits(rest));
    records.extend([length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat());
}

/// Takes the first record off `records`, and returns its key and value.
pub(super) fn pop<'a>(records: &mut &'a [u8]) -> io::Result<(&'a [u8], &'a [u8])> {
    let split = |all: &'a [u8]| {
        let (length, _) = split_once(all, b' ')?;
        let (record, rest) = all.split_at_checked(decimal(length).ok()?)?;
        Some((split_once(record.get(length.len() + 1..)?.strip_suffix(b"\n")?, b'=')?, rest))
    };
    let (record, rest) = split(records).ok_or_else(|| invalid("an extended header is malformed"))?;
    *records = rest;
    Ok(record)
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    text.get(..at).zip(text.get(at + 1..))
}

pub(super) fn decimal<T: FromStr>(text: &[u8]) -> io::Result<T> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid("an extended header has an invalid number"))
}

pub(super) fn format_time(Timestamp { sec, nsec }: Timestamp) -> String {
    match nsec {
        0 => sec.to_string(),
        _ if sec < 0 => format!("-{}.{:09}", -(sec + 1), NANOS_PER_SEC.saturating_sub(nsec)),
        _ => format!("{sec}.{nsec:09}"),
    }
}

/// Parses decimal seconds. Digits beyond nanoseconds are dropped.
pub(super) fn parse_time(text: &[u8]) -> io::Result<Timestamp> {
    let (whole, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let digits: Vec<u8> = fraction.iter().chain(b"000000000").take(9).copied().collect();
    let (sec, nsec): (i64, u32) = (decimal(whole)?, decimal(&digits)?);
    Ok(match nsec > 0 && whole.starts_with(b"-") {
        true => Timestamp { sec: sec.saturating_sub(1), nsec: NANOS_PER_SEC - nsec },
        false => Timestamp { sec, nsec },
    })
}

/// Escapes the name of an extended attribute for use in a keyword. GNU tar would not decode more than these two
/// characters, and a general encoder also escapes all that is not ASCII.
pub(super) fn escape(name: &[u8]) -> Vec<u8> {
    let escaped = name.iter().flat_map(|byte| match byte {
        b'%' => b"%25".as_slice(),
        b'=' => b"%3D".as_slice(),
        _ => std::slice::from_ref(byte),
    });
    escaped.copied().collect()
}

/// Reverses [`escape`]. As in GNU tar, every other `%XX` stands for itself.
pub(super) fn unescape(keyword: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    for part in keyword.chunk_by(|_, next| *next != b'%') {
        match part.split_at_checked(3) {
            Some((code @ (b"%25" | b"%3D" | b"%3d"), rest)) => {
                name.extend(percent_decode(code).chain(rest.iter().copied()))
            }
            _ => name.extend(part),
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_counts_the_digits_of_its_length() {
        for length in 0..1100 {
            let (mut records, value) = (Vec::new(), vec![b'\n'; length]);
            push(&mut records, "k", &value);
            let mut rest = records.as_slice();
            assert_eq!(pop(&mut rest).unwrap(), (b"k".as_slice(), value.as_slice()));
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn names_of_attributes_are_escaped_as_by_gnu_tar() {
        assert_eq!(escape(b"user.\xe9=%3D"), b"user.\xe9%3D%253D");
        assert_eq!(unescape(b"user.\xe9%3D%253D%20%"), b"user.\xe9=%3D%20%");
    }

    #[test]
    fn times_before_the_epoch_count_their_fraction_backwards() {
        for (text, sec, nsec) in [("-1.250000000", -2, 750_000_000), ("-0.000000001", -1, 999_999_999), ("-5", -5, 0)] {
            assert_eq!(parse_time(text.as_bytes()).unwrap(), Timestamp { sec, nsec });
            assert_eq!(format_time(Timestamp { sec, nsec }), text);
        }
        assert_eq!(parse_time(b"7.5").unwrap(), Timestamp { sec: 7, nsec: 500_000_000 });
    }
}
