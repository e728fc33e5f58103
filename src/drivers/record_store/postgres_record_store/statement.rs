//! Checks a caller's statement, and rewrites its parameters from `?1` to `$1`.

use nexus_errors::{CodedResult, error};

/// The statements that control the transaction or the session, which only the driver may do.
const RESERVED: [&str; 14] = [
    "ABORT",
    "BEGIN",
    "COMMIT",
    "COPY",
    "DEALLOCATE",
    "DISCARD",
    "END",
    "PREPARE",
    "RELEASE",
    "RESET",
    "ROLLBACK",
    "SAVEPOINT",
    "SET",
    "START",
];

/// The most parameters that the client can send.
const MAX_PARAMETERS: usize = i16::MAX as usize;

/// Returns `sql` in the server's syntax, or why it cannot run with this number of parameters.
pub(super) fn translate(sql: &str, given: usize) -> CodedResult<String> {
    let (mut translated, mut rest) = (String::with_capacity(sql.len()), sql);
    let (mut keyword, mut wanted) = (None, 0);
    while let Some((token, after)) = rest.split_at_checked(token_len(rest)).filter(|(token, _)| !token.is_empty()) {
        match token.strip_prefix(['?', '$']).and_then(|digits| Some((digits, digits.parse::<usize>().ok()?))) {
            Some((digits, number)) => {
                wanted = wanted.max(number);
                translated.extend(["$", digits]);
            }
            None => translated.push_str(token),
        }
        keyword = keyword.or(token.starts_with(char::is_alphabetic).then_some(token));
        rest = after;
    }
    match keyword {
        None => Err(error!(InvalidInput, "an empty statement")),
        Some(_) if sql.contains('\0') => Err(error!(InvalidInput, "a statement with a zero byte")),
        Some(_) if given > MAX_PARAMETERS => {
            Err(error!(InvalidInput, "a statement with more than {MAX_PARAMETERS} parameters"))
        }
        Some(keyword) if RESERVED.iter().any(|reserved| reserved.eq_ignore_ascii_case(keyword)) => {
            Err(error!(InvalidInput, "{keyword} is reserved for the driver"))
        }
        Some(_) if wanted != given => {
            Err(error!(InvalidInput, "the statement has {wanted} parameters, but {given} were given"))
        }
        Some(_) => Ok(translated),
    }
}

/// The length of the first token: a word, a parameter, a quotation, a comment or any other character. An unterminated
/// token extends to the end, where the server rejects it.
fn token_len(text: &str) -> usize {
    let run = |from: usize, belongs: fn(char) -> bool| {
        text.get(from..).and_then(|rest| rest.find(|c| !belongs(c))).map_or(text.len(), |len| from + len)
    };
    let through = |from: usize, end: &str| {
        text.get(from..).and_then(|rest| rest.find(end)).map_or(text.len(), |at| from + at + end.len())
    };
    match text.as_bytes() {
        [b'\'', ..] => through(1, "'"),
        [b'"', ..] => through(1, "\""),
        [b'E' | b'e', b'\'', ..] => escaped_string_len(text.as_bytes()),
        [b'-', b'-', ..] => through(2, "\n"),
        [b'/', b'*', ..] => comment_len(text.as_bytes()),
        [b'?' | b'$', b'0'..=b'9', ..] => run(1, |c| c.is_ascii_digit()),
        [b'$', ..] => match text.get(..=run(1, |c| c.is_alphanumeric() || c == '_')) {
            Some(tag) if tag.ends_with('$') => through(tag.len(), tag),
            _ => 1,
        },
        _ if text.starts_with(|c: char| c.is_alphabetic() || c == '_') => {
            run(0, |c| c.is_alphanumeric() || c == '_' || c == '$')
        }
        _ => text.chars().next().map_or(0, char::len_utf8),
    }
}

/// The length of `E'...'`, in which a backslash escapes the next character.
fn escaped_string_len(text: &[u8]) -> usize {
    let mut at = 2;
    loop {
        match text.get(at..).unwrap_or_default() {
            [] => return text.len(),
            [b'\\', ..] | [b'\'', b'\'', ..] => at += 2,
            [b'\'', ..] => return at + 1,
            _ => at += 1,
        }
    }
}

/// The length of `/* ... */`, which nests.
fn comment_len(text: &[u8]) -> usize {
    let (mut at, mut depth) = (2, 1);
    while depth > 0 {
        match text.get(at..).unwrap_or_default() {
            [] => return text.len(),
            [b'/', b'*', ..] => (at, depth) = (at + 2, depth + 1),
            [b'*', b'/', ..] => (at, depth) = (at + 2, depth - 1),
            _ => at += 1,
        }
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parameters_are_rewritten() {
        let quoted = r#"'?3''?3', "?3", E'\'?3', $a$ ?3 $a$, $$?3$$, a$3 /* /* ?3 */ ?3 */ -- ?3"#;
        let translated = translate(&format!("SELECT ?2, $1, {quoted}\n, ?1"), 2);
        assert_eq!(translated, Ok(format!("SELECT $2, $1, {quoted}\n, $1")));
    }

    #[test]
    fn a_reserved_statement_is_found_behind_comments() {
        for sql in ["commit", "; /* a /* b */ c */ -- d\n SET x = 1"] {
            assert!(translate(sql, 0).unwrap_err().message().contains("reserved"), "{sql}");
        }
    }

    proptest::proptest! {
        #[test]
        fn text_without_parameters_is_unchanged(text in "[-Ee'\"$/*\\\\ \né€_]{0,24}") {
            let sql = format!("SELECT {text}");
            proptest::prop_assert_eq!(translate(&sql, 0), Ok(sql));
        }
    }
}
