//! Reads dotenv files, and masks their values.
//!
//! A masked file is written anew from the names, so nothing else of the original can remain: not a comment with an old
//! key, and not a part of a value that another dialect reads differently. A line that is not understood is left out.
//! So is one that could be part of a value, since its start would be shown as a name.

use std::ops::RangeInclusive;

use crate::api::SecretRules;

pub const MAX_BYTES: u64 = 512 << 10;
/// The most line numbers or names in one warning.
const MAX_LISTED: usize = 10;
/// A longer word may be a key.
const MAX_WORD_BYTES: usize = 16;

/// Never quotes the file.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum DotenvError {
    #[error("it is larger than {} KiB", MAX_BYTES >> 10)]
    TooLarge,
    #[error("line {0} is not UTF-8 text")]
    NotText(usize),
    #[error("line {0} is not of the form NAME=VALUE. A value of several lines needs quotes")]
    NoAssignment(usize),
    #[error("the value in line {0} is unclear. Enclose it in quotes, and save the file as UTF-8")]
    UnclearValue(usize),
}

#[derive(Clone)]
pub struct Assignment {
    pub name: String,
    pub value: String,
    /// The value with its quotes and escapes.
    written: String,
    is_exported: bool,
    /// Its line, if loaders would disagree about the value. Such a value is always masked.
    unclear_line: Option<usize>,
}

impl Assignment {
    /// The value, for use as a secret.
    pub fn certain_value(&self) -> Result<&str, DotenvError> {
        match self.unclear_line {
            Some(line) => Err(DotenvError::UnclearValue(line)),
            None => Ok(&self.value),
        }
    }
}

#[derive(Default)]
pub struct Parsed {
    pub assignments: Vec<Assignment>,
    /// The numbers of the lines that are in no assignment, or in the rest of an unclear one.
    left_out: Vec<RangeInclusive<usize>>,
}

impl Parsed {
    fn leave_out(&mut self, lines: RangeInclusive<usize>) {
        match self.left_out.last_mut() {
            _ if lines.is_empty() => {}
            Some(last) if last.end() + 1 == *lines.start() => *last = *last.start()..=*lines.end(),
            _ => self.left_out.push(lines),
        }
    }

    /// Says what may keep a program from working with the masked file. It quotes only the names of variables.
    pub fn warnings(&self, unmasked: &[String], secrets: &[String]) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut numbers = Vec::new();
        for lines in &self.left_out {
            let (first, last) = lines.clone().into_inner();
            numbers.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
        if !numbers.is_empty() {
            let numbers = list(&numbers);
            warnings
                .push(format!("left out the lines that are not NAME=VALUE, or could be part of a value: {numbers}"));
        }
        let mut harmless = Vec::new();
        let mut doubtful = Vec::new();
        for one in self.assignments.iter().filter(|one| !secrets.contains(&one.name)) {
            let name = &one.name;
            if is_unmasked(name, unmasked) {
                if let Err(why) = one.certain_value() {
                    warnings.push(format!("{name} stays masked, because {why}"));
                }
            } else if is_port(one) || is_plain_url(&one.value) {
                harmless.push(name.clone());
            } else if one.value.contains("://") && unmasked.is_empty() {
                doubtful.push(name.clone());
            }
        }
        if !harmless.is_empty() {
            let names = harmless.join(",");
            warnings.push(format!("ports and URLs are masked too. If the command needs them, give --unmask {names}"));
        }
        if !doubtful.is_empty() {
            let names = list(&doubtful);
            warnings.push(format!("--unmask NAME would show these URLs, with any password or key in them: {names}"));
        }
        warnings
    }
}

fn list(items: &[String]) -> String {
    match items.split_at_checked(MAX_LISTED) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

fn is_port(one: &Assignment) -> bool {
    one.name.to_ascii_uppercase().contains("PORT") && one.value.parse::<u16>().is_ok_and(|port| port > 1)
}

/// Whether a value is a URL without a login, a query, or a long word such as a webhook has.
fn is_plain_url(value: &str) -> bool {
    value.contains("://")
        && !value.contains(['@', '?', '=', '#', ' ', '\n'])
        && value.split(['/', '.', ':']).all(|word| word.len() <= MAX_WORD_BYTES)
}

/// Decodes a file as editors on any system save it.
pub fn text(bytes: &[u8]) -> Result<String, DotenvError> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(DotenvError::TooLarge);
    }
    let text = nexus_kernel::util::text::decode(bytes).map_err(DotenvError::NotText)?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

pub fn parse(bytes: &[u8]) -> Result<Parsed, DotenvError> {
    let text = match text(bytes) {
        // One comment in a legacy encoding must not cost the other lines.
        Err(DotenvError::NotText(_)) => text(String::from_utf8_lossy(bytes).as_bytes())?,
        result => result?,
    };
    let mut lines = (1..).zip(text.lines());
    let mut parsed = Parsed::default();
    while let Some((number, line)) = lines.next() {
        if is_blank(line) {
            continue;
        }
        // The value comes first: whatever the name is, the further lines of its value are no assignments.
        let (left, right) = line.split_once('=').or_else(|| line.split_once(':')).unwrap_or(("", line));
        let Value { value, written, is_clear } = read_value(right, &mut lines.by_ref().map(|(_, line)| line));
        let last = number + written.matches('\n').count();
        let follows_doubt = parsed.left_out.last().is_some_and(|lines| lines.end() + 1 == number);
        let words: Vec<_> = left.split_whitespace().collect();
        if let &["export", name] | &[name] = words.as_slice()
            && line.contains('=')
            && is_name(name)
            && !is_end_of_key(name, right, parsed.assignments.last(), follows_doubt)
        {
            let mut unclear_line = None;
            if !is_clear || value.contains(char::REPLACEMENT_CHARACTER) {
                unclear_line = Some(number);
                parsed.leave_out(number + 1..=last);
            }
            let is_exported = words.len() > 1;
            parsed.assignments.push(Assignment { name: name.to_owned(), value, written, is_exported, unclear_line });
        } else {
            parsed.leave_out(number..=last);
        }
    }
    match parsed.left_out.first() {
        // It is another kind of file.
        Some(lines) if parsed.assignments.is_empty() => Err(DotenvError::NoAssignment(*lines.start())),
        _ => Ok(parsed),
    }
}

struct Value {
    value: String,
    /// With its quotes, escapes and line breaks.
    written: String,
    is_clear: bool,
}

/// Reads the value that starts with `right`, and takes from `lines` all that any loader would count as its rest.
fn read_value<'a>(right: &'a str, lines: &mut impl Iterator<Item = &'a str>) -> Value {
    let unclear = |written: String| Value { value: written.clone(), written, is_clear: false };
    let Some(quote @ ('"' | '\'' | '`')) = right.trim_start().chars().next() else {
        let end = [" #", "\t#"].iter().filter_map(|comment| right.find(comment)).min();
        let mut written = right.split_at(end.unwrap_or(right.len())).0.trim().to_owned();
        let is_clear = !written.ends_with('\\');
        // A shell continues the value on the next line.
        while written.ends_with('\\')
            && let Some(next) = lines.next()
        {
            written.extend(["\n", next]);
        }
        return Value { is_clear, ..unclear(written) };
    };
    let mut written = quote.to_string();
    let mut last = right.trim_start().split_at(1).1;
    let mut is_clear = true;
    loop {
        let Some(end) = closing_quote(last, quote) else {
            written += last;
            let Some(next) = lines.next() else { return unclear(written) };
            written.push('\n');
            last = next;
            continue;
        };
        let (quoted, rest) = last.split_at(end + 1);
        written += quoted;
        if is_blank(rest) {
            return Value { value: unquote(&written, quote), written, is_clear };
        }
        // For a shell, a further quote opens the value again, as in JSON whose own quotes are not escaped.
        let Some(start) = rest.find(quote) else { return unclear(written + rest) };
        let (between, reopened) = rest.split_at(start + 1);
        written += between;
        last = reopened;
        is_clear = false;
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn is_blank(text: &str) -> bool {
    matches!(text.trim_start().chars().next(), None | Some('#'))
}

/// The last line of a wrapped key looks like a name without a value, and would be shown as one.
fn is_end_of_key(name: &str, right: &str, previous: Option<&Assignment>, follows_doubt: bool) -> bool {
    let right = right.trim_end();
    let has_no_value =
        !right.contains(char::is_alphanumeric) || right.contains("-----END") && !right.contains("-----BEGIN");
    let is_conventional = name.contains('_') && !name.contains(char::is_lowercase);
    if has_no_value && !is_conventional && (follows_doubt || name.starts_with(|first: char| first.is_ascii_digit())) {
        return true;
    }
    let is_mixed = name.contains(char::is_lowercase) && name.contains(char::is_uppercase);
    let is_long = name.len() > MAX_WORD_BYTES && !name.contains(['_', '.']);
    // Encoders wrap at 60 to 76 letters, and pad to a multiple of four.
    let continues = name.len() % 4 == 3 && previous.is_some_and(|one| (60..=76).contains(&one.written.len()));
    has_no_value && right.starts_with('=')
        || is_mixed && (right.is_empty() && (is_long || continues) || is_long && follows_doubt)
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

/// Whether a file's name marks it as one of variables, which presets mask. An `.envrc` is a script.
pub fn is_file_name(name: &[u8]) -> bool {
    name.starts_with(b".env") && !name.starts_with(b".envrc")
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
            && further.any(|(name, _)| is_name(name) && !name.contains(['.', '-']) && !is_unmasked(name, unmasked));
        if has_secret
            || has_masked
            || assignment.unclear_line.is_some()
            || !assignment.value.is_empty() && !is_unmasked(&assignment.name, unmasked)
        {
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
        let masked = write(&mask(parse(text.as_bytes()).unwrap().assignments, &["P*".to_owned()], &[]));
        assert_eq!(masked, format!("export A={}\nEMPTY=\nP1=\"a \\\" b\"\nP2=80#1\n", SecretRules::stand_in("A")));
    }

    #[test]
    fn a_line_that_could_be_part_of_a_value_is_left_out() {
        for (text, shown, left_out) in [
            ("2FA_SECRET=1\nDEBUG\nexport OTHER\nB=2", "2FA_SECRET=1 B=2", 2..=3),
            ("A=ZHVtbXk\nZHVtbXlkdW1teWR1bW15ZA==\nB=2", "A=ZHVtbXk B=2", 2..=2),
            ("A=begin\nZHVt/bXk\nabc=\n-----END\nB=2", "A=begin B=2", 2..=4),
            ("A=1\n9zk=", "A=1", 2..=2),
            ("A=1\nMZXW6=== ", "A=1", 2..=2),
            ("A=\"1\nB=2", "A=?", 2..=2),
            ("A=\"1\nB=\"2\"", "A=?", 2..=2),
            ("A=\"{\"a\":\nb=1\n}\"\nB=2", "A=? B=2", 2..=3),
            ("A=1\\\nb=2\\\nc=3\nB=2", "A=? B=2", 2..=3),
            ("my key='1\nb=2'\nB=2", "B=2", 1..=2),
            ("A: '1\nb=2'\nB=2", "B=2", 1..=2),
        ] {
            let parsed = parse(text.as_bytes()).unwrap();
            assert_eq!(parsed.left_out, [left_out], "{text}");
            let masked = write(&mask(parsed.assignments, &["*".to_owned()], &[]));
            assert_eq!(masked.replace(&SecretRules::stand_in("A"), "?").trim().replace('\n', " "), shown);
        }
        assert_eq!(parse(b"\nonly a key").err(), Some(DotenvError::NoAssignment(2)));
    }

    #[test]
    fn warnings_have_numbers_and_names_but_no_text_of_a_line() {
        let parsed = parse(b"# caf\xe9\nprivate\nPORT=80\nAPI=http://a.test/v1\nDB=pg://me:private@a.test").unwrap();
        let warnings = parsed.warnings(&[], &[]);
        let endings: Vec<_> = warnings.iter().filter_map(|text| text.rsplit(' ').next()).collect();
        assert_eq!(endings, ["2", "PORT,API", "DB"]);
        assert!(!warnings.concat().contains("private"));
        assert_eq!(parsed.warnings(&["PORT".to_owned()], &["API".to_owned()]).len(), 1);
    }
}
