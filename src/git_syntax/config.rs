//! Splits a git configuration file into headers and settings (see git-config(1)).

use std::iter::Peekable;
use std::ops::Range;

/// A part of a file, other than a comment or white space.
pub struct Item {
    pub kind: ItemKind,
    pub range: Range<usize>,
    /// False if git may refuse it or read it otherwise, and for a setting whose line has no end.
    pub is_well_formed: bool,
}

/// Names are in lower case.
pub enum ItemKind {
    Header {
        name: String,
        subsection: Option<String>,
    },
    /// A key without `=` has no value, which means true.
    Setting {
        name: String,
        value: Option<Vec<u8>>,
    },
    /// A byte that starts neither.
    Stray,
}

/// Returns the items of a file in order. It goes on after a malformed one.
pub fn config_items(text: &[u8]) -> impl Iterator<Item = Item> {
    let mut input = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).iter().copied().peekable();
    std::iter::from_fn(move || {
        while let Some(byte) = input.next_if(|byte| byte.is_ascii_whitespace() || matches!(byte, b'#' | b';')) {
            if !byte.is_ascii_whitespace() {
                while input.next_if(|byte| *byte != b'\n').is_some() {}
            }
        }
        let start = text.len() - input.len();
        let mut is_well_formed = false;
        let kind = if input.peek()?.is_ascii_alphabetic() {
            let name = name(&mut input);
            while input.next_if(|byte| matches!(byte, b' ' | b'\t' | b'\r')).is_some() {}
            let value = if input.next_if_eq(&b'=').is_some() { Some(value(&mut input)) } else { None };
            is_well_formed = matches!(input.peek(), Some(b'\n' | b'#' | b';'));
            ItemKind::Setting { name, value }
        } else if input.next()? == b'[' {
            let name = name(&mut input);
            let name_end = text.len() - input.len();
            skip_subsection(&mut input);
            let rest = text.get(name_end..text.len() - input.len())?;
            let blanks = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
            let rest = rest.get(blanks..)?;
            let subsection = subsection(rest);
            is_well_formed = !name.is_empty() && (rest == b"]" || subsection.is_some());
            ItemKind::Header { name, subsection }
        } else {
            ItemKind::Stray
        };
        Some(Item { kind, range: start..text.len() - input.len(), is_well_formed })
    })
}

/// Returns the last value of a key in a section that has no subsection. Includes are not followed.
pub fn config_value(text: &[u8], section: &str, key: &str) -> Option<Vec<u8>> {
    let mut is_in_section = false;
    let mut found = None;
    for item in config_items(text) {
        match item.kind {
            ItemKind::Header { name, subsection } => {
                is_in_section = item.is_well_formed && subsection.is_none() && name.eq_ignore_ascii_case(section);
            }
            ItemKind::Setting { name, value } if is_in_section && name.eq_ignore_ascii_case(key) => found = value,
            _ => {}
        }
    }
    found
}

/// Decodes the end of a header, if it is `"name"]` or `.name]`.
fn subsection(rest: &[u8]) -> Option<String> {
    let mut name = Vec::new();
    match rest {
        [b'.', plain @ .., b']'] if !plain.contains(&b']') => name.extend(plain.to_ascii_lowercase()),
        [b'"', quoted @ .., b'"', b']'] => {
            let mut input = quoted.iter().copied();
            while let Some(byte) = input.next() {
                match byte {
                    b'\\' => name.push(input.next()?),
                    b'"' => return None,
                    _ => name.push(byte),
                }
            }
        }
        _ => return None,
    }
    String::from_utf8(name).ok().filter(|name| !name.contains(['\n', '\r']))
}

/// Reads the name of a section or key, in lower case.
fn name(input: &mut Peekable<impl Iterator<Item = u8>>) -> String {
    let bytes = std::iter::from_fn(|| input.next_if(|byte| byte.is_ascii_alphanumeric() || *byte == b'-'));
    bytes.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

fn skip_subsection(input: &mut impl Iterator<Item = u8>) {
    let mut is_quoted = false;
    while let Some(byte) = input.next() {
        match byte {
            b'\\' => drop(input.next()),
            b'"' => is_quoted = !is_quoted,
            b']' if !is_quoted => break,
            b'\n' => break,
            _ => {}
        }
    }
}

/// Reads a value, up to its comment or the end of its line.
fn value(input: &mut Peekable<impl Iterator<Item = u8>>) -> Vec<u8> {
    let mut value = Vec::new();
    // The length without trailing white space.
    let mut len = 0;
    let mut is_quoted = false;
    while let Some(byte) = input.next_if(|byte| *byte != b'\n' && (is_quoted || !matches!(byte, b'#' | b';'))) {
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'\\' => {
                input.next_if_eq(&b'\r');
                match input.next() {
                    Some(b'\n') | None => continue,
                    Some(b'n') => value.push(b'\n'),
                    Some(b't') => value.push(b'\t'),
                    Some(other) => value.push(other),
                }
            }
            _ if byte.is_ascii_whitespace() && !is_quoted => {
                value.extend((len > 0).then_some(byte));
                continue;
            }
            _ => value.push(byte),
        }
        len = value.len();
    }
    value.truncate(len);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_value_in_the_section_itself_applies() {
        for (text, expected) in [
            ("[core]\nkey = a\n[Core] KEY = \"b #\" ; c", Some("b #")),
            ("[core]\nkey = a\n[core \"x\"]\nkey = b\n[core.y]\nkey = c\n[core z]\nkey = d", Some("a")),
            ("[core]\n# key = a\nother = \\\nkey = b\n[user]\nkey = c", None),
        ] {
            assert_eq!(config_value(text.as_bytes(), "core", "Key").as_deref(), expected.map(str::as_bytes), "{text}");
        }
    }
}
