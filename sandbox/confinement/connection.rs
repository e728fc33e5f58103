//! [`Connection`]: runs a command in a detached sandbox, and stands in for it towards the shell.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use rustix::fs::MemfdFlags;
use rustix::termios::{self, OptionalActions, Termios, isatty};

use crate::channel::{self, Channel, Message};
use crate::detached::{Exec, with_address};
use crate::error::{Context, Error};
use crate::{TIMED_OUT, init, restrict, supervisor};

/// The most that is copied from a terminal after its command has ended. Another process may go on writing.
const MAX_LAST_READS: usize = 64;

/// A connection to a detached sandbox.
pub struct Connection(Channel);

impl Connection {
    /// Connects to the socket at `path`.
    pub fn open(path: &Path) -> io::Result<Connection> {
        with_address(path, |socket, address| rustix::net::connect(socket, address))
            .map(|socket| Connection(Channel(socket)))
    }

    /// Ends the sandbox with all its processes.
    pub fn stop(self) -> io::Result<()> {
        self.0.send(&Message::Stop, &[]).and_then(|()| self.0.receive()).map(drop)
    }

    /// Runs a command on this process's standard streams, and returns its exit status. After `timeout`, it is killed
    /// with all that it has started, and the status is [`TIMED_OUT`]. This process must have a single thread.
    ///
    /// SIGSTKFLT, which Linux leaves unused, strikes the timeout at once. Unlike SIGKILL, it lets the sender wait until
    /// the command is dead.
    ///
    /// `pipes` replace its standard input and output.
    pub fn exec(self, exec: &Exec, timeout: Option<Duration>, pipes: Option<[OwnedFd; 2]>) -> Result<u8, Error> {
        use Signal::*;
        supervisor::check_standard_streams()?;
        let forwarded = SigSet::from_iter([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGSTKFLT, SIGWINCH]);
        forwarded.thread_block().context("block signals")?;
        let signals = init::signal_fd(&forwarded).context("receive signals")?;
        self.send(exec, pipes).context("reach the sandbox")?;
        let mut deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut has_timed_out = false;
        let mut terminal: Option<Terminal> = None;
        let send_signal = |signal| self.0.send(&Message::Signal(signal), &[]).context("reach the sandbox");
        loop {
            let mut fds = vec![self.0.as_fd(), signals.as_fd()];
            fds.extend(terminal.as_ref().map(|terminal| terminal.master.as_fd()));
            let ready = channel::wait(&fds, deadline).context("wait for the command")?;
            if deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
                has_timed_out = true;
                send_signal(libc::SIGKILL)?;
            }
            terminal.take_if(|terminal| ready.get(2) == Some(&true) && !terminal.copy_output());
            match (signals.read_signal().context("receive signals")?.map(|it| it.ssi_signo as i32), &terminal) {
                (Some(libc::SIGWINCH), Some(terminal)) => terminal.resize(),
                (Some(libc::SIGSTKFLT), _) => deadline = Some(Instant::now()),
                (Some(signal), _) => send_signal(signal)?,
                (None, _) => {}
            }
            if ready.first() == Some(&true) {
                match self.0.receive().context("hear from the sandbox")? {
                    Some((Message::Started, mut fds)) => {
                        terminal = fds
                            .pop()
                            .map(|master| Terminal::start(master.into()))
                            .transpose()
                            .context("use the terminal")?;
                    }
                    Some((Message::Exited(status), _)) => {
                        terminal.iter().for_each(Terminal::copy_rest);
                        return Ok(if has_timed_out { TIMED_OUT } else { status });
                    }
                    Some((Message::Failed(error), _)) => return Err(error),
                    _ => return Err(Error::Serve("the sandbox has ended, and the command with it".to_owned())),
                }
            }
        }
    }

    fn send(&self, exec: &Exec, pipes: Option<[OwnedFd; 2]>) -> io::Result<()> {
        let mut file = File::from(rustix::fs::memfd_create("command", MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(exec)?)?;
        let streams = match &pipes {
            Some([input, output]) => [input.as_fd(), output.as_fd(), rustix::stdio::stderr()],
            None => restrict::standard_streams(),
        };
        let fds: Vec<_> = [file.as_fd()].into_iter().chain(streams.into_iter().filter(|fd| !isatty(fd))).collect();
        let size = own_terminal().and_then(|own| termios::tcgetwinsize(own).ok());
        let rows = size.map_or(0, |size| size.ws_row);
        let columns = size.map_or(0, |size| size.ws_col);
        self.0.send(&Message::Exec { is_terminal: streams.map(isatty), rows, columns }, &fds)
    }
}

/// A standard stream that is a terminal, by preference one for output.
fn own_terminal() -> Option<BorrowedFd<'static>> {
    restrict::standard_streams().into_iter().rfind(|fd| isatty(fd))
}

/// Joins this process's terminal to the command's.
struct Terminal {
    master: File,
    /// The settings to restore, if input is passed on.
    saved: Option<Termios>,
}

impl Terminal {
    fn start(master: File) -> io::Result<Terminal> {
        let input = rustix::stdio::stdin();
        let is_in_foreground = termios::tcgetpgrp(input) == Ok(rustix::process::getpgrp());
        let saved = termios::tcgetattr(input).ok().filter(|_| is_in_foreground);
        if let Some(mut raw) = saved.clone() {
            raw.make_raw();
            termios::tcsetattr(input, OptionalActions::Now, &raw)?;
            let mut to_command = master.try_clone()?;
            // A thread, since a command that does not read its input must not hold up its output.
            std::thread::Builder::new().spawn(move || io::copy(&mut io::stdin(), &mut to_command))?;
        }
        Ok(Terminal { master, saved })
    }

    fn resize(&self) {
        let _ = own_terminal()
            .map(|own| termios::tcgetwinsize(own).and_then(|size| termios::tcsetwinsize(&self.master, size)));
    }

    /// Copies what the command has written. Returns whether there may be more.
    fn copy_output(&self) -> bool {
        let mut buffer = [0; 16 << 10];
        let length = (&self.master).read(&mut buffer).unwrap_or(0);
        let own = own_terminal().and_then(|own| own.try_clone_to_owned().ok()).map(File::from);
        length > 0 && own.zip(buffer.get(..length)).is_some_and(|(mut own, bytes)| own.write_all(bytes).is_ok())
    }

    fn copy_rest(&self) {
        let is_readable =
            || channel::wait(&[self.master.as_fd()], Some(Instant::now())).is_ok_and(|ready| ready.contains(&true));
        (0..MAX_LAST_READS).take_while(|_| is_readable() && self.copy_output()).for_each(drop);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ =
            self.saved.as_ref().map(|saved| termios::tcsetattr(rustix::stdio::stdin(), OptionalActions::Drain, saved));
    }
}
