//! Tells GraphQL's reads from its writes, which share one POST.
//!
//! Every operation of a document is checked, whichever the request selects. Syntax that parsers might read differently,
//! such as block strings, is refused.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::denial::Denial;

const NEW_PULL_REQUEST: [&str; 2] = ["createPullRequest", "mergeRequestCreate"];
const UNREADABLE: Denial = Denial::Unclassified("it is not one plain GraphQL document");

/// Repeated keys are refused too, as are those that would name a stored query.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    query: String,
    #[serde(default, rename = "variables")]
    _variables: IgnoredAny,
    #[serde(default, rename = "operationName")]
    _operation_name: IgnoredAny,
}

pub(super) fn check(body: &[u8]) -> Result<(), Denial> {
    // serde would read a batch as the fields of one request.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(UNREADABLE);
    }
    let envelope: Envelope = serde_json::from_slice(body).map_err(|_| UNREADABLE)?;
    let tokens = outer_tokens(&envelope.query).ok_or(UNREADABLE)?;
    for definition in tokens.split_inclusive(|token| *token == "}") {
        match definition {
            ["mutation", "{", fields @ .., "}"] | ["mutation", _, "{", fields @ .., "}"] => check_mutation(fields)?,
            ["{", .., "}"]
            | ["query", "{", .., "}"]
            | ["query", _, "{", .., "}"]
            | ["fragment", _, "on", _, "{", .., "}"] => {}
            _ => return Err(UNREADABLE),
        }
    }
    Ok(())
}

fn check_mutation(mut fields: &[&str]) -> Result<(), Denial> {
    loop {
        let (field, rest) = match fields {
            [] => return Ok(()),
            [_, ":", field, rest @ ..] => (field, rest),
            [field, rest @ ..] => (field, rest),
        };
        if !NEW_PULL_REQUEST.contains(field) {
            return Err(Denial::ForgeWrite);
        }
        fields = rest;
    }
}

/// The tokens of the definitions and of their top fields, without arguments: `query Q($a: ID) { b(c: 1) { d } }` gives
/// `query Q { b }`.
fn outer_tokens(mut rest: &str) -> Option<Vec<&str>> {
    let is_of_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    let mut closers = Vec::new();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => string_length(rest)?,
            // Parsers differ in what ends a comment.
            '#' => {
                let line = rest.lines().next()?;
                line.bytes().all(|byte| byte == b'\t' || (b' '..=b'~').contains(&byte)).then_some(line.len())?
            }
            _ if is_of_word(first) => rest.find(|letter| !is_of_word(letter)).unwrap_or(rest.len()),
            _ if " \t\r\n,{}()[]!$:=@.+-".contains(first) => 1,
            _ => return None,
        };
        let (token, after) = rest.split_at_checked(length)?;
        rest = after;
        match first {
            '{' => closers.push('}'),
            '(' => closers.push(')'),
            '[' => closers.push(']'),
            _ => {}
        }
        if matches!(closers.as_slice(), [] | ['}']) && !" \t\r\n,#".contains(first) {
            tokens.push(token);
        }
        if "})]".contains(first) && closers.pop() != Some(first) {
            return None;
        }
    }
    closers.is_empty().then_some(tokens)
}

/// The length of the string at the start of `text`, with its quotes.
fn string_length(text: &str) -> Option<usize> {
    if text.starts_with("\"\"\"") {
        return None;
    }
    let mut is_escaped = false;
    for (index, letter) in text.char_indices().skip(1) {
        if letter.is_control() {
            return None;
        }
        if letter == '"' && !is_escaped {
            return Some(index + 1);
        }
        is_escaped = letter == '\\' && !is_escaped;
    }
    None
}
