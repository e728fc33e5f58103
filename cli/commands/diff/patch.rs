//! Prints a patch as it arrives: byte for byte, or in colour and with control characters escaped if it goes to a terminal.

use std::io::{self, IsTerminal, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::ValueEnum;
use clap::builder::styling::{AnsiColor, Style};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode};
use nexus_kernel::util::text::Printable;

use super::pager::{Pager, is_capable_terminal};
use crate::exit::BROKEN_PIPE;

/// A longer line is printed in pieces.
const MAX_LINE_BYTES: usize = 1 << 20;

/// Writes the parts of a patch to standard output.
pub(crate) struct PatchPrinter {
    escapes: bool,
    painter: Painter,
    pager: Option<Pager>,
    /// The start of a line, held back because a part can end inside a character.
    pending: Vec<u8>,
}

impl PatchPrinter {
    pub(crate) fn new(color: Color, pager: Option<Pager>) -> PatchPrinter {
        let escapes = io::stdout().is_terminal() || color == Color::Always;
        PatchPrinter { escapes, painter: Painter::new(color), pager, pending: Vec::new() }
    }

    /// Prints a part, given in Base64.
    pub(crate) fn print(&mut self, part: &str) -> CodedResult<()> {
        BASE64_STANDARD
            .decode_vec(part, &mut self.pending)
            .or_code(ErrorCode::Protocol)
            .context("invalid patch data")?;
        let complete = match self.escapes && self.pending.len() < MAX_LINE_BYTES {
            true => self.pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1),
            false => self.pending.len(),
        };
        let rest = self.pending.split_off(complete);
        let lines = std::mem::replace(&mut self.pending, rest);
        self.write(&lines)
    }

    /// Prints what was held back.
    pub(crate) fn finish(mut self) -> CodedResult<()> {
        let rest = std::mem::take(&mut self.pending);
        self.write(&rest)?;
        self.pager.map_or(Ok(()), Pager::show)
    }

    fn write(&mut self, bytes: &[u8]) -> CodedResult<()> {
        let painted = self.escapes.then(|| self.painter.paint(bytes));
        let bytes = painted.as_ref().map_or(bytes, |text| text.as_bytes());
        if let Some(pager) = &mut self.pager {
            return pager.add(bytes);
        }
        let mut out = io::stdout().lock();
        match out.write_all(bytes).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
            result => result.context("cannot write the patch"),
        }
    }
}

/// When a patch is coloured.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Color {
    Auto,
    Always,
    Never,
}

/// Makes the lines of a patch fit for a terminal.
pub(crate) struct Painter {
    has_color: bool,
    /// A deleted line can look like a file's header.
    is_in_hunk: bool,
}

impl Painter {
    pub(crate) fn new(color: Color) -> Painter {
        let is_wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let has_color = color == Color::Always || color == Color::Auto && is_wanted && is_capable_terminal();
        Painter { has_color, is_in_hunk: false }
    }

    /// Escapes whole lines, and colours them as git does.
    pub(crate) fn paint(&mut self, lines: &[u8]) -> String {
        let text = escape(lines);
        if !self.has_color {
            return text;
        }
        let mut painted = String::new();
        for line in text.split_inclusive('\n') {
            self.is_in_hunk = line.starts_with("@@") || self.is_in_hunk && !line.starts_with("diff ");
            let style = match line.chars().next() {
                Some('#') => AnsiColor::Yellow.on_default(),
                _ if !self.is_in_hunk => Style::new().bold(),
                Some('@') => AnsiColor::Cyan.on_default(),
                Some('+') => AnsiColor::Green.on_default(),
                Some('-') => AnsiColor::Red.on_default(),
                _ => Style::new(),
            };
            let (content, end) = line.split_at(line.trim_end_matches('\n').len());
            painted += &format!("{style}{content}{style:#}{end}");
        }
        painted
    }
}

/// Escapes everything that could control a terminal, except newlines and tabs.
fn escape(text: &[u8]) -> String {
    let line = |line: &[u8]| {
        line.split(|byte| *byte == b'\t').map(|field| Printable(field).to_string()).collect::<Vec<_>>().join("\t")
    };
    text.split(|byte| *byte == b'\n').map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newlines_and_tabs_reach_a_terminal() {
        assert_eq!(escape(b"+\ta\x1b[2J\r\n-\xff\xc3\xa9\n"), "+\ta\\x1b[2J\\r\n-\\xffé\n");
    }
}
