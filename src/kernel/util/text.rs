//! Reads text files as editors save them, and prints user-supplied text (file names, object keys, server replies) safely
//! on one line.

use std::ffi::OsStr;
use std::fmt::{self, Write};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The longest file that [`read_small`] reads.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Decodes a text file: UTF-8, or UTF-16 with a byte order mark, as Windows tools write it. The mark is
/// removed. The error is the number of the first line that is not valid, from 1.
pub fn decode(bytes: &[u8]) -> Result<String, usize> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        return Err(1 + valid.matches('\n').count());
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Reads and [decodes](decode) a file with a key, a token or certificates.
pub fn read_small(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    decode(&bytes).map_err(|line| io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is not UTF-8 text")))
}

/// Displays text with control characters, bidirectional overrides and invalid UTF-8 escaped, so that it
/// cannot forge a line or drive a terminal. Backslashes are left alone, so escaping twice changes nothing.
#[derive(Clone, Copy, Debug)]
pub struct Printable<'a>(pub &'a [u8]);

/// Wraps a string, path or file name for display. See [`Printable`].
pub fn printable<T: AsRef<OsStr> + ?Sized>(text: &T) -> Printable<'_> {
    Printable(text.as_ref().as_bytes())
}

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut escaped = String::with_capacity(self.0.len());
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c {
                    '\n' => escaped.push_str("\\n"),
                    '\r' => escaped.push_str("\\r"),
                    '\t' => escaped.push_str("\\t"),
                    c if c.is_ascii_control() => write!(escaped, "\\x{:02x}", u32::from(c))?,
                    c if c.is_control() || changes_layout(c) => write!(escaped, "\\u{{{:x}}}", u32::from(c))?,
                    c => escaped.push(c),
                }
            }
            chunk.invalid().iter().try_for_each(|byte| write!(escaped, "\\x{byte:02x}"))?;
        }
        f.pad(&escaped)
    }
}

/// Unicode's line and paragraph separators and its bidirectional embeddings, overrides and isolates.
fn changes_layout(c: char) -> bool {
    matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ordinary_text_is_unchanged() {
        assert_eq!(printable("Fotos März/a\\b 日本.txt").to_string(), "Fotos März/a\\b 日本.txt");
        assert_eq!(format!("{:<4}|", printable("ab")), "ab  |");
    }

    #[test]
    fn control_characters_and_invalid_utf8_are_escaped() {
        assert_eq!(printable("a\nb\r\t\x1b[2J\x7f").to_string(), r"a\nb\r\t\x1b[2J\x7f");
        assert_eq!(printable("\u{9b}\u{202e}\u{2028}").to_string(), r"\u{9b}\u{202e}\u{2028}");
        assert_eq!(Printable(b"caf\xe9").to_string(), r"caf\xe9");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn output_has_no_control_characters_and_escaping_is_idempotent(bytes: Vec<u8>) {
            let escaped = Printable(&bytes).to_string();
            prop_assert!(!escaped.chars().any(char::is_control));
            prop_assert_eq!(printable(&escaped).to_string(), escaped);
        }
    }
}
