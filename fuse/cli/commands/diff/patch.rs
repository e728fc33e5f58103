//! Prints a patch as it arrives: byte for byte, or with control characters escaped if it goes to a terminal.

use std::io::{self, IsTerminal, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode};
use nexus_kernel::util::text::Printable;

use crate::exit::BROKEN_PIPE;

/// A longer line is printed in pieces.
const MAX_LINE_BYTES: usize = 1 << 20;

/// Writes the parts of a patch to standard output.
pub struct PatchPrinter {
    escapes: bool,
    /// The start of a line, held back because a part can end inside a character.
    pending: Vec<u8>,
}

impl PatchPrinter {
    pub fn new() -> PatchPrinter {
        PatchPrinter { escapes: io::stdout().is_terminal(), pending: Vec::new() }
    }

    /// Prints a part, given in Base64.
    pub fn print(&mut self, part: &str) -> CodedResult<()> {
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
    pub fn finish(self) -> CodedResult<()> {
        self.write(&self.pending)
    }

    fn write(&self, bytes: &[u8]) -> CodedResult<()> {
        let mut out = io::stdout().lock();
        let written = if self.escapes { out.write_all(escape(bytes).as_bytes()) } else { out.write_all(bytes) };
        match written.and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
            result => result.context("cannot write the patch"),
        }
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
