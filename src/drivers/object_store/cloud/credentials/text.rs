//! Reads files of credentials as editors save them and as people paste into them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;

/// The longest file that is read.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The text of a file in UTF-8 or UTF-16, without a byte order mark and with `\n` at the end of lines.
pub(super) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    // A newline that was appended to UTF-16 as one byte is half a character.
    let text = text.trim_end_matches(char::REPLACEMENT_CHARACTER);
    Ok(text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n"))
}

/// The text of a file that was given with `--credentials-file`.
pub(super) fn read_credentials(path: &Path) -> CodedResult<String> {
    read(path).with_context(|| format!("the credentials file {} can't be read", printable(path)))
}

/// Removes surrounding whitespace and invisible characters.
pub(super) fn unpadded(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'))
}

/// Removes padding and one pair of surrounding quotes, which no key, address or name contains.
pub(super) fn unquoted(text: &str) -> &str {
    let text = unpadded(text);
    let pairs = [('"', '"'), ('\'', '\''), ('\u{201c}', '\u{201d}'), ('\u{2018}', '\u{2019}')];
    pairs.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close)).map_or(text, unpadded)
}
