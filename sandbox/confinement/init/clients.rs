//! Runs the commands of a detached sandbox's clients.

use std::fs::File;
use std::io::{self, Seek};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::net::SocketFlags;
use rustix::process::WaitOptions;
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;

use super::mark::Mark;
use super::process::{Process, Task, exit_status, signal_fd, spawn};
use crate::channel::{Channel, Message};
use crate::detached::{Exec, MAX_CLIENTS};
use crate::error::{Context, Error};
use crate::{restrict, sys};

struct Client {
    channel: Channel,
    /// Its command, which leads a process group.
    command: Option<Pid>,
    mark: Option<Mark>,
}

impl Process<'_> {
    /// Runs as init until the sandbox is stopped or expires.
    pub(super) fn serve_clients(&self, listener: BorrowedFd<'_>, working_dir: &Path) -> io::Result<u8> {
        // Whoever has started the sandbox waits for these to be closed.
        let null = File::options().read(true).write(true).open("/dev/null")?;
        rustix::stdio::dup2_stdout(&null).and_then(|()| rustix::stdio::dup2_stderr(&null))?;
        let children = signal_fd(&Signal::SIGCHLD.into())?;
        let mut clients: Vec<Client> = Vec::new();
        let mut last_use = Instant::now();
        let mut accepted = 0;
        loop {
            let deadline = if clients.is_empty() { last_use.checked_add(self.task.expiry) } else { None };
            let mut fds = vec![self.channel.as_fd(), children.as_fd()];
            fds.extend(clients.iter().map(|client| client.channel.as_fd()));
            fds.extend((clients.len() < MAX_CLIENTS).then_some(listener));
            let ready = self.wait(&fds, deadline)?;
            if !ready.contains(&true) {
                return Ok(0);
            }
            let mut ready = ready.into_iter();
            let mut is_ready = || ready.next() == Some(true);
            if is_ready() && self.channel.receive()?.is_none() {
                return Ok(0);
            }
            let has_ended_child = is_ready();
            let mut is_stopped = false;
            clients.retain_mut(|client| {
                last_use = Instant::now();
                !is_ready() || client.hear(&self.task, working_dir, &mut is_stopped)
            });
            if is_stopped {
                return Ok(0);
            }
            if is_ready()
                && let Ok(socket) = rustix::net::accept_with(listener, SocketFlags::CLOEXEC)
            {
                clients.push(Client { channel: Channel(socket), command: None, mark: Mark::of_client(accepted) });
                accepted += 1;
            }
            if has_ended_child {
                children.read_signal()?;
                reap(&mut clients);
            }
        }
    }
}

fn reap(clients: &mut Vec<Client>) {
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        let is_its = |client: &mut Client| client.command == Some(Pid::from_raw(pid.as_raw_pid()));
        for client in clients.extract_if(.., is_its) {
            let _ = client.channel.send(&Message::Exited(exit_status(status).unwrap_or(u8::MAX)), &[]);
        }
    }
}

impl Client {
    /// Acts on the client's next message. Returns whether the client is still there. Its command does not outlive it.
    fn hear(&mut self, task: &Task, working_dir: &Path, is_stopped: &mut bool) -> bool {
        let signal_command = |signal| self.command.map(|command| killpg(command, signal));
        match self.channel.receive() {
            Ok(Some((Message::Exec { is_terminal, rows, columns }, fds))) if self.command.is_none() => {
                let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
                if let Err(error) = self.start(task, working_dir, Streams { is_terminal, size, fds }) {
                    let _ = self.channel.send(&Message::Failed(error), &[]);
                }
            }
            Ok(Some((Message::Signal(libc::SIGKILL), _))) => self.kill_command(),
            Ok(Some((Message::Signal(signal), _))) => drop(Signal::try_from(signal).map(signal_command)),
            Ok(Some((Message::Stop, _))) => *is_stopped = true,
            _ => {
                self.kill_command();
                return false;
            }
        }
        true
    }

    /// Kills the command with all that it has started.
    fn kill_command(&self) {
        let Some(command) = self.command else { return };
        let _ = killpg(command, Signal::SIGKILL);
        if let Some(mark) = self.mark {
            mark.kill_all();
        }
    }

    fn start(&mut self, task: &Task, working_dir: &Path, streams: Streams) -> Result<(), Error> {
        let mut fds = streams.fds.into_iter();
        let mut next = || fds.next().ok_or_else(|| io::Error::other("a descriptor is missing"));
        let exec = next().and_then(read_exec).context("read the command")?;
        if let Some(target) = &task.fuse_target {
            super::replay::catch_up(target.as_ref());
        }
        let dir = exec.dir.map_or_else(|| working_dir.to_owned(), |dir| working_dir.join(dir));
        match dir.metadata() {
            Ok(found) if found.is_dir() => {}
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                let advice = "If the sandbox has lost its files, stopping it says why";
                return Err(Error::Serve(format!("cannot enter {}: {error}. {advice}", dir.display())));
            }
            _ => return Err(Error::path(&dir, "the sandbox has no such directory")),
        }
        let terminal = streams.is_terminal.contains(&true).then(|| Terminal::open(streams.size));
        let terminal = terminal.transpose().context("open a terminal")?;
        let [input, output, errors] = streams.is_terminal.map(|is_terminal| {
            let stream = terminal.as_ref().filter(|_| is_terminal).map_or_else(&mut next, |it| it.slave.try_clone());
            stream.context("pass on the standard streams")
        });
        let mut command = task.new_command(&exec.command, &dir)?;
        command.envs(exec.env).current_dir(&dir).stdin(input?).stdout(output?).stderr(errors?);
        let controlling = restrict::standard_streams().into_iter().zip(streams.is_terminal).find(|(_, is_it)| *is_it);
        sys::start_session_in(&mut command, controlling.map(|(stream, _)| stream));
        if let Some(mark) = self.mark {
            mark.put_on(&mut command);
        }
        self.command = Some(spawn(&mut command)?);
        let master = terminal.as_ref().map(|terminal| terminal.master.as_fd());
        self.channel.send(&Message::Started, master.as_slice()).context("answer the client")
    }
}

/// The parts of a [`Message::Exec`].
struct Streams {
    is_terminal: [bool; 3],
    size: Winsize,
    fds: Vec<OwnedFd>,
}

fn read_exec(file: OwnedFd) -> io::Result<Exec> {
    let mut file = File::from(file);
    file.rewind()?;
    Ok(serde_json::from_reader(io::BufReader::new(file))?)
}

/// A terminal inside the sandbox. A process that stayed behind could go on reading the client's own.
struct Terminal {
    master: OwnedFd,
    slave: OwnedFd,
}

impl Terminal {
    fn open(size: Winsize) -> io::Result<Terminal> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = rustix::pty::openpt(flags)?;
        rustix::pty::unlockpt(&master)?;
        rustix::termios::tcsetwinsize(&master, size)?;
        Ok(Terminal { slave: rustix::pty::ioctl_tiocgptpeer(&master, flags)?, master })
    }
}
