//! Variables in the strings of a manifest: `{{NAME}}`, with `{{{{` for a literal `{{`.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use super::Variables;
use crate::error::{Result, invalid, refused};

/// A part of a string.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Piece<'a> {
    Literal(&'a str),
    Variable(&'a str),
}

/// Splits a string. No piece is empty.
pub(super) fn parse(mut text: &str) -> Result<Vec<Piece<'_>>> {
    let mut pieces = Vec::new();
    while let Some((before, after)) = text.split_once("{{") {
        let (piece, rest) = match (after.strip_prefix("{{"), after.split_once("}}")) {
            (Some(rest), _) => (Piece::Literal("{{"), rest),
            (None, Some((name, rest))) => (Piece::Variable(name.trim()), rest),
            (None, None) => return Err(invalid!("a variable has no closing }}}}").hint("write {{{{ for a literal {{")),
        };
        pieces.extend([Piece::Literal(before), piece]);
        text = rest;
    }
    pieces.push(Piece::Literal(text));
    pieces.retain(|piece| *piece != Piece::Literal(""));
    Ok(pieces)
}

pub(super) fn has_variable(text: &str) -> bool {
    parse(text).is_ok_and(|pieces| pieces.iter().any(|piece| matches!(piece, Piece::Variable(_))))
}

/// Fails unless all variables of a string are known.
pub(super) fn check(text: &str, known: &[&str]) -> Result<()> {
    parse(text)?.into_iter().try_for_each(|piece| match piece {
        Piece::Variable(name) if !known.contains(&name) => {
            Err(invalid!("unknown variable {name:?}: expected {}, or {{{{{{{{ for a literal {{{{", known.join(", ")))
        }
        _ => Ok(()),
    })
}

/// Replaces each variable with its value. Values are not searched for variables.
pub(super) fn substitute(text: &str, variables: &Variables) -> Result<OsString> {
    substitute_with(text, &|name| value(name, variables).map(<[u8]>::to_vec))
}

pub(super) fn substitute_with(text: &str, value: &dyn Fn(&str) -> Result<Vec<u8>>) -> Result<OsString> {
    let bytes = |piece| match piece {
        Piece::Literal(text) => Ok(text.as_bytes().to_vec()),
        Piece::Variable(name) => value(name),
    };
    let mut all = Vec::new();
    for piece in parse(text)? {
        all.extend(bytes(piece)?);
        check_length(all.len())?;
    }
    Ok(OsString::from_vec(all))
}

/// A short text can repeat a long value many times.
pub(super) fn check_length(bytes: usize) -> Result<()> {
    (bytes <= 64 << 10)
        .then_some(())
        .ok_or_else(|| refused!(LimitExceeded, "a text or command has at most 64 KiB with its variables"))
}

pub(super) fn value<'a>(name: &str, variables: &'a Variables) -> Result<&'a [u8]> {
    let value = variables.get(name).ok_or_else(|| invalid!("the variable {name} has no value"))?;
    Ok(value.0.as_os_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RawPath;

    #[test]
    fn substitution_has_a_size_limit() {
        let repeat = |count| substitute_with(&"{{x}}".repeat(count), &|_| Ok(vec![b'x'; 1024]));
        assert!(repeat(64).is_ok() && repeat(65).is_err());
    }

    #[test]
    fn variables_are_substituted_once() {
        let variables = Variables::from([("a".into(), RawPath("{{b}}".into())), ("b".into(), RawPath("x".into()))]);
        assert_eq!(substitute("{{a}} {{ b }} {{{{b}} }}", &variables), Ok("{{b}} x {{b}} }}".into()));
    }

    #[test]
    fn unknown_and_unclosed_variables_are_errors() {
        assert_eq!(check("{{a}}{{{{b}}", &["a"]), Ok(()));
        assert!(check("{{b}}", &["a"]).unwrap_err().to_string().starts_with("unknown variable \"b\": expected a,"));
        assert!(check("{{a}", &["a"]).unwrap_err().to_string().contains("no closing }}"));
    }
}
