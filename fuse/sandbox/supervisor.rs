//! The caller's side: starts init, and stands in for the command towards the shell.
//!
//! The command stays in the caller's session and process group, so it shares the terminal like any other child.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use rustix::fs::FileType;
use rustix::process::WaitOptions;

use crate::channel::{Channel, Message};
use crate::error::{Context, Error};
use crate::init::{self, Identity};
use crate::{Sandbox, restrict, sys};

pub fn run(sandbox: &Sandbox, serve: impl FnOnce(OwnedFd) -> Result<(), String>) -> Result<u8, Error> {
    check_standard_streams()?;
    restrict::check_support(sandbox.may_lack_landlock)?;
    let (channel, theirs) = Channel::pair().context("create a socket")?;
    let (identity, terminal) = (Identity::current(), Terminal::open());
    // Without a terminal there is no job control, and nobody would resume this process.
    let has_job_control = terminal.is_some();
    let mut namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
    namespaces.set(CloneFlags::CLONE_NEWUSER, !identity.is_root());
    let init = sys::fork_into(namespaces, theirs.as_fd(), || init::main(sandbox, identity, has_job_control, &theirs))
        .map_err(|error| identity.refusal("create namespaces", &error))?;
    drop(theirs);

    let mask = SigSet::thread_get_mask().context("read the signal mask")?;
    let result = set_up(&channel, serve).and_then(|()| relay(&channel, sandbox.is_killed_by_sigterm.then_some(init)));
    if result.is_err() {
        let _ = kill(init, Signal::SIGKILL);
    }
    let status = wait(init).context("wait for the sandbox");
    if let Some(terminal) = terminal {
        terminal.reclaim();
    }
    // Signals that came too late for the command must not replace its exit status.
    init::take_pending(&init::forwarded());
    let _ = mask.thread_set_mask();
    result.and(status)
}

/// A directory descriptor would lead out of the sandbox through `..`.
fn check_standard_streams() -> Result<(), Error> {
    let is_directory =
        |fd| rustix::fs::fstat(fd).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory);
    match restrict::standard_streams().into_iter().any(is_directory) {
        true => Err(Error::Confine("its standard input, output or error is a directory".to_owned())),
        false => Ok(()),
    }
}

/// Answers init until the sandbox is complete. Meanwhile signals act on this process as usual, and init dies with it.
fn set_up(channel: &Channel, serve: impl FnOnce(OwnedFd) -> Result<(), String>) -> Result<(), Error> {
    let receive = || channel.receive().context("hear from the sandbox");
    let mut next = receive()?;
    if let Some((Message::Serve, Some(device))) = next {
        serve(device).map_err(Error::Serve)?;
        channel.send(&Message::Continue, None).context("reach the sandbox")?;
        next = receive()?;
    }
    match next {
        Some((Message::Ready, _)) => Ok(()),
        Some((Message::Failed(error), _)) => Err(error),
        _ => Err(Error::Confine("the sandbox's first process ended during the set-up".to_owned())),
    }
}

/// Lets the command start, then forwards signals to it and mirrors its stops until init ends. SIGTERM kills
/// `to_kill` instead, if there is one.
fn relay(channel: &Channel, to_kill: Option<Pid>) -> Result<(), Error> {
    let forwarded = init::forwarded();
    forwarded.thread_block().context("block signals")?;
    let signals = init::signal_fd(&forwarded).context("receive signals")?;
    channel.send(&Message::Continue, None).context("reach the sandbox")?;
    loop {
        if channel.wait_with(&signals).context("wait for the sandbox")? {
            match channel.receive().context("hear from the sandbox")? {
                None => return Ok(()),
                Some((Message::Failed(error), _)) => return Err(error),
                Some((Message::Stopped(signal), _)) => {
                    suspend_job(signal).context("suspend the job")?;
                    init::take_pending(&Signal::SIGCONT.into());
                    channel.send(&Message::Resumed, None).context("reach the sandbox")?;
                }
                _ => {}
            }
        } else if let Some(signal) = signals.read_signal().context("receive signals")? {
            match (signal.ssi_signo as i32, to_kill) {
                (libc::SIGTERM, Some(init)) => kill(init, Signal::SIGKILL).context("kill the sandbox")?,
                (signal, _) => channel.send(&Message::Signal(signal), None).context("reach the sandbox")?,
            }
        }
    }
}

/// Stops this process group, so that the shell sees the job stop. An editor that suspends itself signals its group, but
/// reaches only the members inside the sandbox.
fn suspend_job(cause: i32) -> nix::Result<()> {
    let signal = match Signal::try_from(cause) {
        Ok(signal @ (Signal::SIGTTIN | Signal::SIGTTOU)) => signal,
        _ => Signal::SIGTSTP,
    };
    kill(Pid::from_raw(0), signal)?;
    // The pending signal stops this process as soon as it is unblocked.
    SigSet::from(signal).thread_swap_mask(SigmaskHow::SIG_UNBLOCK)?.thread_set_mask()
}

pub fn wait(init: Pid) -> io::Result<u8> {
    let pid = rustix::process::Pid::from_raw(init.as_raw());
    let ended = rustix::io::retry_on_intr(|| rustix::process::waitpid(pid, WaitOptions::empty()))?;
    ended.and_then(|(_, status)| init::exit_status(status)).ok_or_else(|| io::Error::other("it has no exit status"))
}

/// The controlling terminal.
struct Terminal {
    device: File,
    was_in_foreground: bool,
}

impl Terminal {
    fn open() -> Option<Terminal> {
        let device = File::open("/dev/tty").ok()?;
        Some(Terminal { was_in_foreground: tcgetpgrp(&device) == Ok(getpgrp()), device })
    }

    /// Takes the terminal back from a shell in the sandbox, which cannot name a process group outside to return it to.
    fn reclaim(self) {
        let is_abandoned = tcgetpgrp(&self.device).is_ok_and(|group| killpg(group, None) == Err(Errno::ESRCH));
        if self.was_in_foreground && is_abandoned {
            let _ = tcsetpgrp(&self.device, getpgrp());
        }
    }
}
