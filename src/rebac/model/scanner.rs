//! Splits a model's text into words and symbols, and keeps track of the position.

use super::syntax::{Name, Position};
use crate::error::{Error, Result};
use crate::limits::{MAX_EXPRESSION_BYTES, MAX_NAME_BYTES, MAX_NESTING};

/// A cursor in a model's text. After each word or symbol it skips spaces and a comment, but not the end of the line.
pub(super) struct Scanner<'a> {
    rest: &'a str,
    position: Position,
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/')
}

fn is_line_end(c: char) -> bool {
    c == '\n' || c == '\r'
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let mut scanner = Self { rest: text.trim_start_matches('\u{feff}'), position: Position { line: 1, column: 1 } };
        scanner.skip_lines();
        scanner
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// The word at the cursor, which is empty at a symbol.
    pub(super) fn word(&self) -> &'a str {
        self.rest.split(|c| !is_name_char(c)).next().unwrap_or_default()
    }

    /// Consumes `token`, a word or a symbol, if it is next.
    pub(super) fn accept(&mut self, token: &str) -> bool {
        let is_next = if token.starts_with(is_name_char) { self.word() == token } else { self.rest.starts_with(token) };
        if is_next {
            self.advance(token.len());
            self.skip_spaces();
        }
        is_next
    }

    pub(super) fn require(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(self.expected(&format!("{token:?}"))) }
    }

    /// Consumes a name. `what` describes it in an error.
    pub(super) fn name(&mut self, what: &str) -> Result<Name> {
        let name = self.bare_name(what)?;
        self.skip_spaces();
        Ok(name)
    }

    /// Consumes `type` or `type#relation`, the one place where `#` does not start a comment.
    pub(super) fn type_and_relation(&mut self) -> Result<(Name, Option<Name>)> {
        let kind = self.bare_name("a type")?;
        if self.rest.starts_with('#') {
            self.advance(1);
            return Ok((kind, Some(self.name("a relation")?)));
        }
        self.skip_spaces();
        Ok((kind, None))
    }

    /// Requires the end of the line, and moves to the next word or symbol.
    pub(super) fn end_line(&mut self) -> Result<()> {
        if !self.is_at_end() && !self.rest.starts_with(is_line_end) {
            return Err(self.expected("the end of the line"));
        }
        self.skip_lines();
        Ok(())
    }

    pub(super) fn skip_lines(&mut self) {
        self.skip_spaces();
        while self.rest.starts_with(is_line_end) {
            self.advance(1);
            self.skip_spaces();
        }
    }

    /// Consumes a CEL expression and the `}` after it. Returns it without comments, with every line ending in `\n`.
    pub(super) fn expression(&mut self) -> Result<String> {
        let start = self.position;
        let mut text = String::new();
        let mut depth = 0_usize;
        while text.len() <= MAX_EXPRESSION_BYTES {
            let Some(next) = self.rest.chars().next() else {
                return Err(start.error("the condition has no closing \"}\""));
            };
            match next {
                '}' if depth == 0 => return self.require("}").map(|()| text),
                '(' | '[' | '{' if depth == MAX_NESTING => {
                    return Err(self.position.error(format!("brackets are nested more than {MAX_NESTING} deep")));
                }
                '(' | '[' | '{' => depth += 1,
                ')' | ']' | '}' => depth = depth.saturating_sub(1),
                _ => {}
            }
            if next == '#' || self.rest.starts_with("//") {
                self.skip_while(|c| !is_line_end(c));
            } else if next == '"' || next == '\'' {
                let is_raw = text.trim_end_matches(['b', 'B']).ends_with(['r', 'R']);
                text.push_str(&self.string_literal(is_raw)?.replace("\r\n", "\n"));
            } else if is_line_end(next) {
                self.advance(if self.rest.starts_with("\r\n") { 2 } else { 1 });
                text.push('\n');
            } else {
                self.advance(next.len_utf8());
                text.push(if next.is_whitespace() { ' ' } else { next });
            }
        }
        Err(start.error(format!("the condition is longer than {MAX_EXPRESSION_BYTES} bytes")))
    }

    /// An error that says what was expected at the cursor and what is there.
    pub(super) fn expected(&self, what: &str) -> Error {
        let found = match self.rest.chars().next() {
            None => "the end of the model".to_owned(),
            Some(c) if is_line_end(c) => "the end of the line".to_owned(),
            Some(c) if is_name_char(c) => format!("\"{:.40}\"", self.word()),
            Some(c) => format!("{:?}", c.to_string()),
        };
        self.position.error(format!("expected {what}, found {found}"))
    }

    fn string_literal(&mut self, is_raw: bool) -> Result<&'a str> {
        let quote = ["\"\"\"", "'''", "\""].into_iter().find(|quote| self.rest.starts_with(quote)).unwrap_or("'");
        let mut chars = self.rest.char_indices().skip(quote.len());
        while let Some((at, c)) = chars.next() {
            if self.rest.get(at..).is_some_and(|rest| rest.starts_with(quote)) {
                return Ok(self.advance(at + quote.len()));
            } else if c == '\\' && !is_raw {
                chars.next();
            } else if is_line_end(c) && quote.len() == 1 {
                break;
            }
        }
        Err(self.position.error("the string has no closing quote"))
    }

    fn bare_name(&mut self, what: &str) -> Result<Name> {
        let position = self.position;
        match self.word().len() {
            0 => Err(self.expected(what)),
            len if len > MAX_NAME_BYTES => {
                Err(position.error(format!("the name is longer than {MAX_NAME_BYTES} bytes")))
            }
            len => Ok(Name { text: self.advance(len).to_owned(), position }),
        }
    }

    fn skip_spaces(&mut self) {
        self.skip_while(|c| c.is_whitespace() && !is_line_end(c));
        if self.rest.starts_with('#') {
            self.skip_while(|c| !is_line_end(c));
        }
    }

    fn skip_while(&mut self, is_skipped: impl Fn(char) -> bool) {
        self.advance(self.rest.find(|c| !is_skipped(c)).unwrap_or(self.rest.len()));
    }

    fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at_checked(bytes).unwrap_or((self.rest, ""));
        for (at, c) in taken.char_indices() {
            if c == '\n' || (c == '\r' && self.rest.as_bytes().get(at + 1) != Some(&b'\n')) {
                self.position = Position { line: self.position.line + 1, column: 1 };
            } else {
                self.position.column += 1;
            }
        }
        self.rest = rest;
        taken
    }
}
