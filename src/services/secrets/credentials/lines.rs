//! Filters the syntaxes in which each setting starts a line.

use super::recognise::{is_credential_key, is_proxy_key};
use super::{Syntax, Unwanted};

/// Keys of git that look like credentials, and only name a key.
const GIT_KEY_NAMES: [&str; 2] = ["signingkey", "sslkey"];
/// Inline tables that are nested deeper are removed.
const MAX_DEPTH: usize = 8;

pub(super) fn filter(unwanted: Unwanted, syntax: Syntax, text: &str) -> String {
    let mut rest = text.trim_start_matches('\u{feff}');
    let mut kept = text[..text.len() - rest.len()].to_owned();
    let mut is_section_wanted = true;
    while !rest.is_empty() {
        if let Some(length) = header_length(rest) {
            let (header, tail) = rest.split_at(length);
            rest = tail;
            is_section_wanted = false;
            if !(unwanted == Unwanted::Credentials && is_credential_section(syntax, header))
                && let Some(header) = unwanted.clean(header)
            {
                is_section_wanted = true;
                kept += &header;
            }
            continue;
        }
        let (setting, tail) = rest.split_at(setting_length(syntax, rest));
        rest = tail;
        if is_section_wanted && let Some(setting) = filter_setting(unwanted, syntax, setting, MAX_DEPTH) {
            kept += &setting;
            continue;
        }
        // git allows a setting on the line of its section's header.
        if kept.ends_with(']') {
            kept.push('\n');
        }
        if syntax == Syntax::Indented && !is_comment(setting) {
            let goes_on = |line: &&str| line.trim().is_empty() || indentation(line) > indentation(setting);
            rest = &rest[rest.split_inclusive('\n').take_while(goes_on).map(str::len).sum()..];
        }
    }
    kept
}

fn filter_setting(unwanted: Unwanted, syntax: Syntax, setting: &str, depth_left: usize) -> Option<String> {
    if is_comment(setting) {
        return unwanted.clean(setting);
    }
    let (key, value) = split_setting(setting);
    if syntax == Syntax::Git && GIT_KEY_NAMES.contains(&key.to_ascii_lowercase().as_str()) {
        return unwanted.clean(value).map(|_| setting.to_owned());
    }
    let is_list_item = value.is_empty() && key.contains("://");
    if !is_list_item && unwanted.matches(key, value) {
        return None;
    }
    if value.starts_with('{')
        && let Some((start, rest)) = setting.split_once('{')
        && let Some((table, end)) = rest.rsplit_once('}')
    {
        let mut pairs = Vec::new();
        let mut from = 0;
        let commas = top_level(table).filter(|(_, c)| *c == ',').map(|(at, _)| at);
        for to in commas.chain([table.len()]) {
            pairs.extend(filter_setting(unwanted, syntax, &table[from..to], depth_left.checked_sub(1)?));
            from = to + 1;
        }
        return unwanted.clean(&format!("{start}{{{}}}{end}", pairs.join(",")));
    }
    // A proxy needs no scheme.
    if is_proxy_key(key)
        && !value.contains("://")
        && let Some((login, _)) = value.trim_start_matches(['"', '\'']).rsplit_once('@')
    {
        return unwanted.clean(&setting.replacen(&format!("{login}@"), "", 1));
    }
    if syntax == Syntax::Git && setting.contains("\\\n") {
        // A line may end in the middle of a login.
        let joined = setting.replace("\\\n", "");
        return unwanted.clean(&joined).map(|clean| if clean == joined { setting.to_owned() } else { clean });
    }
    unwanted.clean(setting)
}

/// Splits `KEY=VALUE`, `KEY: VALUE` or `KEY VALUE`.
fn split_setting(setting: &str) -> (&str, &str) {
    let setting = setting.trim().trim_start_matches("- ");
    let end = setting.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(setting.len());
    let (key, value) = setting.split_at(end);
    (key, value.trim_start_matches([' ', '\t', '=', ':']))
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', ';'])
}

/// YAML's list items count as deeper than the key above them.
fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches([' ', '\t', '-']).len()
}

fn is_credential_section(syntax: Syntax, header: &str) -> bool {
    let name = header.trim().trim_start_matches('[').split([' ', '\t', '.', ']']).next().unwrap_or_default();
    if syntax == Syntax::Git { name.eq_ignore_ascii_case("credential") } else { is_credential_key(name) }
}

/// The length of the `[section]` that a text starts with.
fn header_length(text: &str) -> Option<usize> {
    let line = text.lines().next().filter(|line| line.trim_start().starts_with('['))?;
    top_level(line).find(|(_, c)| *c == ']').map(|(at, _)| at + 1)
}

/// The length of the first setting, with the end of its last line.
fn setting_length(syntax: Syntax, text: &str) -> usize {
    if syntax == Syntax::Toml {
        return top_level(text).find(|(_, c)| *c == '\n').map_or(text.len(), |(at, _)| at + 1);
    }
    let mut length = 0;
    for line in text.split_inclusive('\n') {
        length += line.len();
        let backslashes = line.trim_end_matches(['\r', '\n']).chars().rev().take_while(|c| *c == '\\').count();
        if backslashes % 2 == 0 || is_comment(&text[..length]) {
            break;
        }
    }
    length
}

/// The characters, with their offsets, after which no string, comment or bracket is open.
fn top_level(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut next = 0;
    let mut depth = 0_usize;
    std::iter::from_fn(move || {
        loop {
            let at = next;
            let rest = &text[at..];
            let character = rest.chars().next()?;
            next += match character {
                '"' | '\'' => string_length(rest),
                '#' => rest.find('\n').unwrap_or(rest.len()),
                _ => character.len_utf8(),
            };
            match character {
                '[' | '{' => depth += 1,
                ']' | '}' => depth = depth.saturating_sub(1),
                _ => {}
            }
            if depth == 0 {
                return Some((at, character));
            }
        }
    })
}

/// The length of the quoted string that a text starts with.
fn string_length(text: &str) -> usize {
    let quote = ["\"\"\"", "'''", "\""].into_iter().find(|quote| text.starts_with(quote)).unwrap_or("'");
    let mut characters = text.char_indices().skip(quote.len());
    while let Some((at, character)) = characters.next() {
        if text[at..].starts_with(quote) {
            return at + quote.len();
        }
        if character == '\\' && quote.starts_with('"') {
            characters.next();
        }
    }
    text.len()
}
