//! [`Pager`]: shows a patch that is longer than the terminal in the user's pager.

use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Seek, Write};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;
use signal_hook::consts::{SIGINT, SIGQUIT};

use crate::output::warn;

/// The exit statuses with which a shell says that it could not start a program.
const NOT_STARTED: [i32; 2] = [126, 127];

/// It collects all output first, so that the daemon does not wait for a reader with the run's record locked.
pub(crate) struct Pager {
    command: OsString,
    text: File,
    /// How many further lines fit on the terminal.
    free_rows: usize,
}

/// Whether standard output is a terminal that knows colours.
pub(super) fn is_capable_terminal() -> bool {
    io::stdout().is_terminal() && env::var_os("TERM").is_some_and(|name| name != "dumb")
}

/// Runs a program that takes over the terminal. Ctrl-C is then that program's business.
pub(super) fn run_in_foreground(command: &mut Command) -> io::Result<ExitStatus> {
    for signal in [SIGINT, SIGQUIT] {
        signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false)))?;
    }
    command.status()
}

impl Pager {
    /// Returns `None` unless a person can use one.
    pub(super) fn for_terminal() -> Option<Pager> {
        let rows = rustix::termios::tcgetwinsize(io::stdout()).ok()?.ws_row;
        let less =
            || env::split_paths(&env::var_os("PATH")?).any(|dir| dir.join("less").is_file()).then(|| "less".into());
        let command = env::var_os("NEXUS_PAGER").or_else(|| env::var_os("PAGER")).or_else(less)?;
        if rows == 0 || command.is_empty() || !is_capable_terminal() || !io::stdin().is_terminal() {
            return None;
        }
        Some(Pager { command, text: tempfile::tempfile().ok()?, free_rows: rows.into() })
    }

    pub(super) fn add(&mut self, text: &[u8]) -> CodedResult<()> {
        self.free_rows = self.free_rows.saturating_sub(text.iter().filter(|byte| **byte == b'\n').count());
        self.text.write_all(text).context("cannot keep the patch for the pager")
    }

    pub(super) fn show(mut self) -> CodedResult<()> {
        if self.free_rows == 0 {
            self.text.rewind()?;
            let mut shell = Command::new("/bin/sh");
            shell.arg("-c").arg(&self.command).stdin(self.text.try_clone()?);
            shell.env("LESS", env::var_os("LESS").unwrap_or("FRX".into()));
            let status = run_in_foreground(&mut shell).context("cannot start the pager")?;
            if !status.code().is_some_and(|code| NOT_STARTED.contains(&code)) {
                return Ok(());
            }
            warn(&format!("cannot start the pager {}", printable(&self.command)));
        }
        self.text.rewind()?;
        io::copy(&mut self.text, &mut io::stdout()).map(drop).context("cannot write the patch")
    }
}
