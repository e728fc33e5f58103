//! Reads dotenv files, and masks their values.
//!
//! A masked file is written anew from the names, so nothing else of the original can remain: not a comment with an old
//! key, and not a part of a value that another dialect reads differently. A line that is not understood is an error.

use crate::api::SecretRules;

pub const MAX_BYTES: u64 = 512 << 10;

/// Never quotes the file.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum DotenvError {
    #[error("it is larger than {} KiB", MAX_BYTES >> 10)]
    TooLarge,
    #[error("line {0} is not UTF-8 text")]
    NotText(usize),
    #[error("line {0} is not of the form NAME=VALUE. A value of several lines needs quotes")]
    NoAssignment(usize),
    #[error("the quotes of line {0} do not enclose its value")]
    BadQuotes(usize),
}

#[derive(Clone)]
pub struct Assignment {
    pub name: String,
    pub value: String,
    /// The value with its quotes and escapes.
    written: String,
    is_exported: bool,
}

/// Decodes a file as editors on any system save it.
pub fn text(bytes: &[u8]) -> Result<String, DotenvError> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(DotenvError::TooLarge);
    }
    let text = nexus_kernel::util::text::decode(bytes).map_err(DotenvError::NotText)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

pub fn parse(bytes: &[u8]) -> Result<Vec<Assignment>, DotenvError> {
    let text = text(bytes)?;
    let mut lines = (1..).zip(text.lines());
    let mut all = Vec::new();
    while let Some((number, line)) = lines.next() {
        if is_blank(line) {
            continue;
        }
        let (left, right) = line.split_once('=').ok_or(DotenvError::NoAssignment(number))?;
        let words: Vec<_> = left.split_whitespace().collect();
        let (&["export", name] | &[name]) = words.as_slice() else { return Err(DotenvError::NoAssignment(number)) };
        if !SecretRules::is_name(&name.replace(['.', '-'], "_")) || is_end_of_base64(name, right, all.last()) {
            return Err(DotenvError::NoAssignment(number));
        }
        let mut written = right.trim_start().to_owned();
        let value = match written.chars().next() {
            Some(quote @ ('"' | '\'' | '`')) => {
                let mut last = written.split_off(1);
                let end = loop {
                    if let Some(end) = closing_quote(&last, quote) {
                        break end;
                    }
                    written.extend([&last, "\n"]);
                    last = lines.next().ok_or(DotenvError::BadQuotes(number))?.1.to_owned();
                };
                if !is_blank(&last.split_off(end + 1)) {
                    return Err(DotenvError::BadQuotes(number));
                }
                written += &last;
                unquote(&written, quote)
            }
            _ => {
                let end = [" #", "\t#"].iter().filter_map(|comment| right.find(comment)).min();
                written = right.split_at(end.unwrap_or(right.len())).0.trim().to_owned();
                // A shell continues the value on the next line.
                if written.ends_with('\\') {
                    return Err(DotenvError::NoAssignment(number));
                }
                written.clone()
            }
        };
        all.push(Assignment { name: name.to_owned(), value, written, is_exported: words.len() > 1 });
    }
    Ok(all)
}

fn is_blank(text: &str) -> bool {
    matches!(text.trim_start().chars().next(), None | Some('#'))
}

/// The last line of a wrapped key looks like a name without a value, and would be shown as one.
fn is_end_of_base64(name: &str, right: &str, previous: Option<&Assignment>) -> bool {
    let is_mixed = name.contains(char::is_lowercase) && name.contains(char::is_uppercase);
    let is_long = name.len() > 16 && !name.contains(['_', '.']);
    // Encoders wrap at 60 to 76 letters, and pad to a multiple of four.
    let continues = name.len() % 4 == 3 && previous.is_some_and(|one| (60..=76).contains(&one.written.len()));
    right == "=" || right.is_empty() && is_mixed && (is_long || continues)
}

fn closing_quote(line: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    for (index, letter) in line.char_indices() {
        // In single quotes, a Windows path may end in a backslash.
        if letter == quote && (!is_escaped || quote != '"' && is_blank(line.split_at(index + 1).1)) {
            return Some(index);
        }
        is_escaped = letter == '\\' && !is_escaped;
    }
    None
}

fn unquote(written: &str, quote: char) -> String {
    let inner = written.get(1..written.len() - 1).unwrap_or_default();
    if quote != '"' {
        return inner.to_owned();
    }
    let parts: Vec<_> = inner.split("\\\\").map(|part| part.replace("\\n", "\n").replace("\\\"", "\"")).collect();
    parts.join("\\")
}

/// Whether one of `unmasked` is the name, or is its start followed by `*`.
pub fn is_unmasked(name: &str, unmasked: &[String]) -> bool {
    unmasked.iter().any(|pattern| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start)))
}

/// Replaces each value with its stand-in, unless it is empty, or is `unmasked` and lacks the values of `secrets`.
pub fn mask(mut all: Vec<Assignment>, unmasked: &[String], secrets: &[String]) -> Vec<Assignment> {
    let is_secret = |one: &&Assignment| secrets.contains(&one.name) && one.value.len() >= SecretRules::MIN_VALUE_BYTES;
    let values: Vec<_> = all.iter().filter(is_secret).map(|one| one.value.trim().to_owned()).collect();
    for assignment in &mut all {
        let has_secret = values.iter().any(|value| assignment.value.contains(value));
        // For a shell, `PORT=1 KEY=value` has two assignments.
        let mut further = assignment.value.split_whitespace().skip(1).filter_map(|word| word.split_once('='));
        let has_masked = assignment.written == assignment.value
            && further.any(|(name, _)| SecretRules::is_name(name) && !is_unmasked(name, unmasked));
        if has_secret || has_masked || !assignment.value.is_empty() && !is_unmasked(&assignment.name, unmasked) {
            assignment.value = SecretRules::stand_in(&assignment.name);
            assignment.written.clone_from(&assignment.value);
        }
    }
    all
}

pub fn write(all: &[Assignment]) -> String {
    let mut text = String::new();
    for Assignment { name, written, is_exported, .. } in all {
        text.extend([if *is_exported { "export " } else { "" }, name, "=", written, "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_masked_file_has_only_names_and_unmasked_values() {
        let text = "\u{feff}# old\r\nexport A = 'x\r\nB=y' # old\r\n\r\nEMPTY= # none\rP1=\"a \\\" b\"\nP2=80#1 # old";
        let masked = write(&mask(parse(text.as_bytes()).unwrap(), &["P*".to_owned()], &[]));
        assert_eq!(masked, format!("export A={}\nEMPTY=\nP1=\"a \\\" b\"\nP2=80#1\n", SecretRules::stand_in("A")));
    }

    #[test]
    fn a_line_that_could_be_part_of_a_value_is_refused() {
        for (text, expected) in [
            ("A=1\nrest", DotenvError::NoAssignment(2)),
            ("A=ZHVtbXk\nZHVtbXlkdW1teWR1bW15ZA==", DotenvError::NoAssignment(2)),
            ("A=\"1\nB=2", DotenvError::BadQuotes(1)),
            ("A=\"1\nB=\"2\"", DotenvError::BadQuotes(1)),
        ] {
            assert_eq!(parse(text.as_bytes()).err(), Some(expected), "{text}");
        }
    }
}
