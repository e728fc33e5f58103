//! Tells GraphQL's reads from its writes, which share one POST.
//!
//! Every operation of a document is checked, whichever the request selects. Syntax that parsers might read differently,
//! such as block strings, is refused.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::denial::Denial;
use super::pull_requests::PullRequestName;

const NEW_PULL_REQUEST: [&str; 2] = ["createPullRequest", "mergeRequestCreate"];
const EDITS: [&str; 8] = [
    "addAssigneesToAssignable",
    "addLabelsToLabelable",
    "removeAssigneesFromAssignable",
    "removeLabelsFromLabelable",
    "replaceActorsForAssignable",
    "requestReviews",
    "requestReviewsByLogin",
    "updatePullRequest",
];
/// The keys with which the input of an edit names its pull request, and all others that it may have.
const TARGET_KEYS: [&str; 3] = ["pullRequestId", "labelableId", "assignableId"];
const EDITED_KEYS: [&str; 12] = [
    "actorIds",
    "actorLogins",
    "assigneeIds",
    "botIds",
    "botLogins",
    "clientMutationId",
    "labelIds",
    "teamIds",
    "teamSlugs",
    "union",
    "userIds",
    "userLogins",
];
const UNREADABLE: Denial = Denial::Unclassified("it is not one plain GraphQL document");

/// Repeated keys are refused too, as are those that would name a stored query.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    query: String,
    #[serde(default)]
    variables: Value,
    #[serde(default, rename = "operationName")]
    _operation_name: IgnoredAny,
}

/// What an acceptable document does.
#[derive(PartialEq, Debug)]
pub(super) enum Effect {
    /// It reads, or opens pull requests that its response does not reliably name.
    Other,
    NewPullRequest,
    /// It sets labels, assignees or reviewers. `body` is the request as it was understood, without any repeated key, of
    /// which the server might read the other.
    PullRequestEdit {
        name: PullRequestName,
        body: Vec<u8>,
    },
}

struct Token<'a> {
    text: &'a str,
    /// It belongs to a definition or one of its top fields. Of `query Q($a: ID) { b(c: 1) { d } }`, those are
    /// `query Q { b }`.
    is_outer: bool,
    is_in_arguments: bool,
}

pub(super) fn check(body: &[u8]) -> Result<Effect, Denial> {
    // serde would read a batch as the fields of one request.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(UNREADABLE);
    }
    let envelope: Envelope = serde_json::from_slice(body).map_err(|_| UNREADABLE)?;
    let tokens = tokens(&envelope.query).ok_or(UNREADABLE)?;
    let outer: Vec<_> = tokens.iter().filter(|token| token.is_outer).map(|token| token.text).collect();
    if let ["mutation", "{", field, "}"] | ["mutation", _, "{", field, "}"] = outer.as_slice() {
        if EDITS.contains(field) {
            let name = edited(&tokens, &envelope.variables).ok_or(Denial::PullRequestEdit)?;
            let body = json!({ "query": envelope.query, "variables": envelope.variables });
            return Ok(Effect::PullRequestEdit { name, body: body.to_string().into_bytes() });
        }
        // With an alias such as `id: title`, the command would choose the id in the response.
        let has_alias = tokens.iter().any(|token| token.text == ":" && !token.is_in_arguments);
        if *field == "createPullRequest" && !has_alias {
            return Ok(Effect::NewPullRequest);
        }
    }
    for definition in outer.split_inclusive(|token| *token == "}") {
        match definition {
            ["mutation", "{", fields @ .., "}"] | ["mutation", _, "{", fields @ .., "}"] => check_mutation(fields)?,
            ["{", .., "}"]
            | ["query", "{", .., "}"]
            | ["query", _, "{", .., "}"]
            | ["fragment", _, "on", _, "{", .., "}"] => {}
            _ => return Err(UNREADABLE),
        }
    }
    Ok(Effect::Other)
}

/// The pull request of a single edit, if its whole input is one variable with only the allowed keys.
fn edited(tokens: &[Token<'_>], variables: &Value) -> Option<PullRequestName> {
    let start = tokens.iter().position(|token| token.is_outer && token.text == "{")?;
    let texts: Vec<_> = tokens.iter().skip(start).map(|token| token.text).collect();
    let ["{", _, "(", "input", ":", "$", variable, ")", "{", ..] = texts.as_slice() else { return None };
    let mut name = None;
    for (key, value) in variables.get(*variable)?.as_object()? {
        if TARGET_KEYS.contains(&key.as_str()) && name.is_none() {
            name = Some(PullRequestName::Node(value.as_str()?.to_owned()));
        } else if !EDITED_KEYS.contains(&key.as_str()) {
            return None;
        }
    }
    name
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

fn tokens(mut rest: &str) -> Option<Vec<Token<'_>>> {
    let is_of_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    let mut closers = Vec::new();
    let mut open_parentheses = 0_usize;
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
            '(' => {
                closers.push(')');
                open_parentheses += 1;
            }
            ')' => open_parentheses = open_parentheses.checked_sub(1)?,
            '[' => closers.push(']'),
            _ => {}
        }
        if !" \t\r\n,#".contains(first) {
            let is_outer = matches!(closers.as_slice(), [] | ['}']);
            tokens.push(Token { text: token, is_outer, is_in_arguments: open_parentheses > 0 });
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
