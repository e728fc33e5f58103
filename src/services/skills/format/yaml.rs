//! Parses the subset of YAML that the format's reference validator accepts: block collections, and scalars that are all
//! text. A general parser would accept more, and would not tell the line of a key.

use std::collections::BTreeMap;

use super::Problem;

const MAX_NESTING: usize = 32;
/// Stands for the end of the text, which cannot contain it.
const END: char = '\0';

type Result<T> = std::result::Result<T, Problem>;

pub(crate) enum Node {
    Text(String),
    List(Vec<Node>),
    /// Each value comes with the line of its key.
    Map(BTreeMap<String, (usize, Node)>),
}

impl Node {
    pub(super) fn to_json(&self) -> serde_json::Value {
        match self {
            Node::Text(text) => text.as_str().into(),
            Node::List(items) => items.iter().map(Node::to_json).collect(),
            Node::Map(fields) => fields.iter().map(|(key, (_, value))| (key.clone(), value.to_json())).collect(),
        }
    }
}

/// Parses a document whose lines end in LF.
pub(super) fn parse(text: &str) -> Result<Node> {
    let is_forbidden = |c: &char| c.is_control() && !"\t\n\u{85}".contains(*c) || "\u{fffe}\u{ffff}".contains(*c);
    if let Some((line, c)) = (1..).zip(text.lines()).find_map(|(at, line)| Some((at, line.chars().find(is_forbidden)?)))
    {
        return Err(Problem::new(line, format!("YAML does not allow the character {c:?}")));
    }
    let mut parser = Parser { rest: text, line: 1, column: 0, starts_line: true, depth: 0 };
    let (root, _) = parser.node(0, false)?;
    parser.skip_blanks()?;
    if parser.is_at_end_marker() {
        parser.take_while(|c| c == '.');
        parser.skip_blanks()?;
    }
    if parser.peek() == END { Ok(root) } else { parser.fail("unexpected text: check the indentation and the quotes") }
}

/// A position in the text. Methods with a parameter `indent` read only lines that have at least that many spaces.
#[derive(Clone, Copy)]
struct Parser<'a> {
    rest: &'a str,
    line: usize,
    column: usize,
    /// Whether the line has had only spaces so far.
    starts_line: bool,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn fail<T>(&self, message: impl Into<String>) -> Result<T> {
        Err(Problem::new(self.line, message))
    }

    fn peek(&self) -> char {
        self.rest.chars().next().unwrap_or(END)
    }

    fn take(&mut self) -> char {
        let c = self.peek();
        self.rest = self.rest.get(c.len_utf8()..).unwrap_or_default();
        (self.line, self.column) = if c == '\n' { (self.line + 1, 0) } else { (self.line, self.column + 1) };
        self.starts_line = c == '\n' || c == ' ' && self.starts_line;
        c
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        let start = self.rest;
        while self.peek() != END && accepts(self.peek()) {
            self.take();
        }
        start.split_at(start.len() - self.rest.len()).0
    }

    /// Whether `sign` comes next, as a word of its own.
    fn is_at(&self, sign: &str) -> bool {
        self.rest.strip_prefix(sign).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\n']))
    }

    fn is_at_end_marker(&self) -> bool {
        self.column == 0 && self.is_at("...")
    }

    fn has_ended(&self) -> bool {
        self.peek() == END || self.is_at_end_marker()
    }

    /// Skips spaces, line ends and comments.
    fn skip_blanks(&mut self) -> Result<()> {
        loop {
            self.take_while(|c| c == ' ' || c == '\n');
            match self.peek() {
                '#' => self.take_while(|c| c != '\n'),
                '\t' => return self.fail("a tab is allowed only in quotes: use spaces"),
                _ => return Ok(()),
            };
        }
    }

    /// Reads a value, and returns it with its column.
    fn node(&mut self, indent: usize, follows_key: bool) -> Result<(Node, usize)> {
        self.skip_blanks()?;
        // What cannot be taken for the next entry may be indented like its key.
        let is_block = matches!(self.peek(), '|' | '>');
        let least = indent.saturating_sub(usize::from(is_block || follows_key && self.is_at("-")));
        let (column, mut ahead) = (self.column, *self);
        if self.has_ended() || self.starts_line && column < least {
            return Ok((Node::Text(String::new()), column));
        }
        if is_block {
            return Ok((Node::Text(self.block(indent)?), column));
        }
        if !self.is_at("-") && !self.is_at("?") {
            let text = ahead.scalar(indent)?;
            if !ahead.is_at(":") || ahead.starts_line && ahead.line > self.line {
                *self = ahead;
                return Ok((Node::Text(text), column));
            }
        }
        if follows_key && !self.starts_line || ahead.line > self.line {
            return ahead.fail("a value with \": \" in it, or \"- \" or \"? \" at its start, needs quotes");
        }
        if self.depth == MAX_NESTING {
            return self.fail(format!("the values are nested more than {MAX_NESTING} deep"));
        }
        self.depth += 1;
        let node = if self.is_at("-") { self.list() } else { self.map() }?;
        self.depth -= 1;
        Ok((node, column))
    }

    /// Moves to what follows a value, and returns whether that starts at `column`.
    fn continues_at(&mut self, column: usize) -> Result<bool> {
        self.skip_blanks()?;
        match self.has_ended() {
            false if !self.starts_line => self.fail("unexpected text after the value: put quotes around all of it"),
            false if self.column > column => self.fail("unexpected indentation"),
            has_ended => Ok(!has_ended && self.column == column),
        }
    }

    fn list(&mut self) -> Result<Node> {
        let (column, mut items) = (self.column, Vec::new());
        loop {
            self.take();
            items.push(self.node(column + 1, false)?.0);
            if !(self.continues_at(column)? && self.is_at("-")) {
                return Ok(Node::List(items));
            }
        }
    }

    fn map(&mut self) -> Result<Node> {
        let (column, mut fields, mut inner_column) = (self.column, BTreeMap::new(), None);
        loop {
            let start = *self;
            let (key, (value, at)) = self.entry()?;
            if matches!(value, Node::Map(_)) && *inner_column.get_or_insert(at) != at {
                return start
                    .fail(format!("the keys below {key:?} are indented differently from those below an earlier key"));
            }
            if fields.insert(key.clone(), (start.line, value)).is_some() {
                return start.fail(format!("the key {key:?} is given twice"));
            }
            if !self.continues_at(column)? {
                return Ok(Node::Map(fields));
            }
        }
    }

    /// Reads `key: value`, or its long form with a question mark.
    fn entry(&mut self) -> Result<(String, (Node, usize))> {
        let (start, indent, is_long) = (*self, self.column + 1, self.is_at("?"));
        let key = if is_long {
            self.take();
            let (Node::Text(key), _) = self.node(indent, false)? else { return start.fail("a key must be text") };
            if !(self.continues_at(start.column)? && self.is_at(":")) {
                return Ok((key, (Node::Text(String::new()), 0)));
            }
            key
        } else {
            let key = self.scalar(indent)?;
            if !self.is_at(":") || self.line > start.line {
                return start.fail("expected `key: value`, with an ordinary space after the colon");
            }
            if key == "<<" && start.peek() == '<' {
                return start.fail("the merge key << is not allowed");
            }
            key
        };
        self.take();
        Ok((key, self.node(indent, !is_long && !start.is_at(":"))?))
    }

    /// Reads a plain or quoted scalar, and the spaces after it.
    fn scalar(&mut self, indent: usize) -> Result<String> {
        let refused = match self.peek() {
            '\'' | '"' => return self.quoted().inspect(|_| _ = self.take_while(|c| c == ' ')),
            '[' | '{' => "lists and mappings in brackets are not allowed",
            '&' | '*' => "anchors and aliases are not allowed",
            '!' => "tags are not allowed",
            c if "]},%@`|>".contains(c) || self.is_at("-") => "a key or value cannot start like this",
            _ => return Ok(self.plain(indent)),
        };
        self.fail(format!("{refused}: text that starts with {} needs quotes", self.peek()))
    }

    fn plain(&mut self, indent: usize) -> String {
        let (mut text, mut gap) = (String::new(), String::new());
        while !(self.peek() == '#' || self.is_at_word_end()) {
            text.push_str(&gap);
            while !self.is_at_word_end() {
                text.push(self.take());
            }
            gap = fold(self.take_while(|c| c == ' ' || c == '\n'));
            if self.starts_line && self.column < indent || self.has_ended() {
                break;
            }
        }
        text
    }

    fn is_at_word_end(&self) -> bool {
        matches!(self.peek(), ' ' | '\t' | '\n' | END) || self.is_at(":")
    }

    fn quoted(&mut self) -> Result<String> {
        let (start, quote, mut text) = (*self, self.take(), String::new());
        let is_blank = |c| matches!(c, ' ' | '\t' | '\n');
        loop {
            text.push_str(&fold(self.take_while(is_blank)));
            if self.has_ended() {
                return start.fail(format!("the quote {quote} is not closed"));
            }
            match self.take() {
                '\'' if quote == '\'' && self.peek() == '\'' => text.push(self.take()),
                c if c == quote => return Ok(text),
                '\\' if quote == '"' && self.peek() == '\n' => {
                    text.extend(self.take_while(is_blank).matches('\n').skip(1))
                }
                '\\' if quote == '"' => text.push(self.escaped()?),
                c => text.push(c),
            }
        }
    }

    /// Reads what follows a backslash.
    fn escaped(&mut self) -> Result<char> {
        let (start, letter) = (*self, self.take());
        let mut simple = "0abt\tnvfre \"/\\N_LP"
            .chars()
            .zip("\0\x07\x08\t\t\n\x0b\x0c\r\x1b \"/\\\u{85}\u{a0}\u{2028}\u{2029}".chars());
        let mut number = |digits| (0..digits).try_fold(0, |sum: u32, _| Some(sum << 4 | self.take().to_digit(16)?));
        // JSON writes one character as two surrogates, and the reference counts both.
        let character = |code| if (0xd800..0xe000).contains(&code) { Some('\u{fffd}') } else { char::from_u32(code) };
        let found = match letter {
            'x' => number(2).and_then(character),
            'u' => number(4).and_then(character),
            'U' => number(8).and_then(character),
            _ => simple.find(|(written, _)| *written == letter).map(|(_, meant)| meant),
        };
        found.map_or_else(|| start.fail("invalid escape sequence: write a backslash as \\\\"), Ok)
    }

    /// Reads a scalar that starts with `|` or `>`.
    fn block(&mut self, least: usize) -> Result<String> {
        let (is_folded, header) = (self.take() == '>', self.take_while(|c| c != ' ' && c != '\n'));
        let (chomping, digits): (String, String) = header.chars().partition(|c| matches!(c, '+' | '-'));
        let step = digits.parse::<usize>().ok().filter(|step| digits.len() == 1 && *step > 0);
        self.take_while(|c| c == ' ');
        if chomping.len() > 1 || step.is_none() && !digits.is_empty() || !matches!(self.peek(), '#' | '\n' | END) {
            return self.fail("the text after | or > must start on the next line");
        }
        self.take_while(|c| c != '\n');
        let first = { *self }.take_while(|c| c == ' ' || c == '\n').split('\n').map(str::len).max().unwrap_or(0);
        let indent = step.map_or(first.max(least), |step| least.max(1) + step - 1);
        let (mut text, mut could_fold) = (String::new(), false);
        loop {
            let mut breaks = usize::from(!text.is_empty() && self.peek() == '\n');
            self.take();
            while self.column < indent && self.peek() == ' ' || self.peek() == '\n' {
                breaks += usize::from(self.take() == '\n');
            }
            if self.column != indent || self.has_ended() {
                let kept = match chomping.as_str() {
                    "+" => breaks,
                    "" if !text.is_empty() => breaks.min(1),
                    _ => 0,
                };
                return Ok(text + &"\n".repeat(kept));
            }
            let (can_fold, gap) = (is_folded && !matches!(self.peek(), ' ' | '\t'), "\n".repeat(breaks));
            text.push_str(&if can_fold && could_fold { fold(&gap) } else { gap });
            text.push_str(self.take_while(|c| c != '\n'));
            could_fold = can_fold;
        }
    }
}

/// What the blanks between two words stand for.
fn fold(blanks: &str) -> String {
    match blanks.matches('\n').count() {
        0 => blanks.to_owned(),
        1 => " ".to_owned(),
        breaks => "\n".repeat(breaks - 1),
    }
}
