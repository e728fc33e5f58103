//! The caller's side: starts init, and stands in for the command towards the shell.
//!
//! The command stays in the caller's session and process group, so it shares the terminal like any other child.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use nexus_relay::Relay;
use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use rustix::fs::FileType;
use rustix::process::WaitOptions;

use crate::cgroup::Cgroup;
use crate::channel::{self, Channel, Message};
use crate::error::{Context, Error};
use crate::followed::{self, FollowedFile};
use crate::init::{self, Identity, Init, Process, Task};
use crate::monitor::{Home, Monitor, StatusFile};
use crate::namespaces::Namespaces;
use crate::network::{self, HostNetwork};
use crate::plain_builds::{Mounter, StoppedCalls};
use crate::{Sandbox, TIMED_OUT, restrict, sys};

/// The time between two calls of the caller's `watch`.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn run(
    sandbox: &Sandbox,
    serve: impl FnOnce(OwnedFd) -> Result<(), String>,
    watch: &mut (dyn FnMut(&Monitor) + Send),
    answer: &mut (dyn FnMut(&Monitor, BorrowedFd<'_>) + Send),
) -> Result<u8, Error> {
    check_standard_streams()?;
    restrict::check_support(sandbox.may_lack_landlock || sandbox.is_nested)?;
    let terminal = Terminal::open();
    // Without a terminal there is no job control, and nobody would resume this process.
    let (supervisor, sockets) = Supervisor::start(sandbox, terminal.is_some())?;
    let mask = SigSet::thread_get_mask().context("read the signal mask")?;
    let mut monitor = Monitor::default();
    let result = match supervisor.set_up(sockets, serve, &mut monitor) {
        Ok(()) => supervisor.follow(&monitor, watch, answer),
        Err(error) => supervisor.end(Err(error)),
    };
    if let Some(terminal) = terminal {
        terminal.reclaim();
    }
    // Signals that came too late for the command must not replace its exit status.
    init::take_pending(&init::forwarded());
    let _ = mask.thread_set_mask();
    result
}

struct Supervisor<'a> {
    sandbox: &'a Sandbox,
    init: Pid,
    channel: Channel,
}

impl Supervisor<'_> {
    /// Starts init. Also returns the channel on which that gives out sockets.
    fn start<'a>(sandbox: &'a Sandbox, has_job_control: bool) -> Result<(Supervisor<'a>, Channel), Error> {
        let identity = Identity::current();
        if sandbox.is_nested && identity.is_root() {
            return Err(Error::Confine(
                "--nested is for ordinary users: root could change the kernel's settings".to_owned(),
            ));
        }
        let (channel, theirs) = Channel::pair().context("create a socket")?;
        let (sockets, their_sockets) = Channel::pair().context("create a socket")?;
        let mut namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
        namespaces.set(CloneFlags::CLONE_NEWUSER, !identity.is_root());
        namespaces.set(CloneFlags::CLONE_NEWNET, !sandbox.network.is_empty());
        let network = &HostNetwork::read(sandbox);
        let streams = sandbox.streams.take();
        let listener = sandbox.detached.as_ref().map(|detached| detached.listener.as_fd());
        let task = Task::new(sandbox, has_job_control);
        let process = Process { task, channel: &theirs, sockets: Some(&their_sockets).into(), listener };
        let first = Init { streams: streams.as_ref(), sandbox, network, identity, process };
        let mut kept = vec![theirs.as_fd(), their_sockets.as_fd()];
        kept.extend(listener);
        kept.extend(streams.iter().flatten().map(AsFd::as_fd));
        let init = sys::fork_into(namespaces, &kept, || first.main())
            .map_err(|error| identity.refusal("create namespaces", &error))?;
        Ok((Supervisor { sandbox, init, channel }, sockets))
    }

    fn send(&self, message: &Message) -> Result<(), Error> {
        self.channel.send(message, &[]).context("reach the sandbox")
    }

    /// Answers init until the sandbox is complete. Meanwhile signals act on this process as usual, and init dies with it.
    fn set_up(
        &self,
        sockets: Channel,
        serve: impl FnOnce(OwnedFd) -> Result<(), String>,
        monitor: &mut Monitor,
    ) -> Result<(), Error> {
        let mut limits = self.sandbox.limits;
        // The thread of `replay` is not the command's.
        if self.sandbox.fuse.is_some()
            && let Some(pids @ 1..) = limits.pids
        {
            limits.pids = Some(pids.saturating_add(1));
        }
        monitor.cgroup = Cgroup::confine(self.init, limits)?;
        let receive = || self.channel.receive().context("hear from the sandbox");
        let mut next = receive()?;
        if let Some((Message::Network, packets)) = &mut next {
            // The relay's threads must leave the signals to this one.
            let mask = init::forwarded().thread_swap_mask(SigmaskHow::SIG_BLOCK).context("block signals")?;
            let relay = network::start_relay(self.sandbox, sockets, packets.pop());
            mask.thread_set_mask().context("unblock signals")?;
            monitor.relay = Some(relay?);
            next = self.send(&Message::Continue).and_then(|()| receive())?;
        }
        if let Some((Message::StatusDir, fds)) = &mut next {
            let name = self.sandbox.status.as_ref().and_then(|status| status.path.file_name());
            if let (Some(name), Some(dir)) = (name, fds.pop()) {
                monitor.status = Some(StatusFile::new(name.to_owned(), dir).context("create the command's socket")?);
            }
            next = receive()?;
        }
        if let Some((Message::NetworkTables, fds)) = &mut next {
            monitor.network_tables = fds.pop();
            next = receive()?;
        }
        while let Some((Message::Followed { path, grant }, fds)) = &mut next {
            monitor
                .followed
                .get_mut()
                .extend(fds.pop().map(|file| FollowedFile::new(path.clone().into(), *grant, file)));
            next = receive()?;
        }
        if let Some((Message::Namespaces, fds)) = &mut next {
            let mut fds = std::mem::take(fds).into_iter();
            *monitor.namespaces.get_mut() = fds.next().map(|mount| Namespaces { mount, user: fds.next() });
            next = receive()?;
        }
        if let Some((Message::Serve, fds)) = &mut next
            && let Some(device) = fds.pop()
        {
            serve(device).map_err(Error::Serve)?;
            next = self.send(&Message::Continue).and_then(|()| receive())?;
        }
        if let Some((Message::Processes, fds)) = &mut next {
            monitor.processes = fds.pop();
            next = receive()?;
        }
        if let Some((Message::StoppedCalls { view_device }, fds)) = &mut next {
            *monitor.stopped_calls.get_mut() =
                fds.pop().map(|listener| StoppedCalls { listener, view_device: *view_device });
            next = receive()?;
        } else if let Some((Message::NoStoppedCalls(cause), _)) = &next {
            let notice = format!("--plain-builds is off, because Linux refuses a seccomp listener here: {cause}");
            monitor.notices.get_mut().push(notice);
            next = receive()?;
        }
        match next {
            Some((Message::Ready, mut fds)) => {
                let path = self.sandbox.homes.first().and_then(|home| home.canonicalize().ok());
                monitor.home = path.zip(fds.pop()).map(|(path, dir)| Home { path, dir });
                init::forwarded().thread_block().context("block signals")
            }
            Some((Message::Failed(error), _)) => Err(error),
            _ if !monitor.limits_hit().is_empty() => {
                Err(Error::Confine("its limits leave no room to start it".to_owned()))
            }
            _ => Err(Error::Confine("the sandbox's first process ended during the set-up".to_owned())),
        }
    }

    /// Runs the command, and has `watch` called before, meanwhile and afterwards.
    fn follow(
        &self,
        monitor: &Monitor,
        watch: &mut (dyn FnMut(&Monitor) + Send),
        answer: &mut (dyn FnMut(&Monitor, BorrowedFd<'_>) + Send),
    ) -> Result<u8, Error> {
        let (running, ended) = mpsc::channel::<()>();
        let namespaces = monitor.namespaces.lock().take();
        // Before the first `watch`, which tells the clients of a detached sandbox that it is ready.
        let mounter = namespaces.as_ref().and_then(|namespaces| self.mount_build_directories(monitor, namespaces));
        watch(monitor);
        let keep_watching = move || {
            while ended.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                watch(monitor);
            }
            monitor.relay.iter().for_each(Relay::finish);
            watch(monitor);
        };
        std::thread::scope(|scope| {
            let _running = running;
            let watching = std::thread::Builder::new().spawn_scoped(scope, keep_watching).context("start a thread");
            let answering = io::pipe().and_then(|(ended, running)| {
                let mut files = std::mem::take(&mut *monitor.followed.lock());
                if let Some(namespaces) = &namespaces
                    && !files.is_empty()
                {
                    let ended = ended.try_clone()?;
                    let follow = move || followed::follow(namespaces, &mut files, ended.as_fd(), &monitor.notices);
                    std::thread::Builder::new().spawn_scoped(scope, follow)?;
                }
                if let Some(mounter) = mounter {
                    let ended = ended.try_clone()?;
                    std::thread::Builder::new().spawn_scoped(scope, move || mounter.serve(ended.as_fd()))?;
                }
                std::thread::Builder::new().spawn_scoped(scope, move || answer(monitor, ended.as_fd()))?;
                Ok(running)
            });
            let status = match watching.and(answering.context("start a thread")) {
                Ok(_running) => self.end(self.forward(monitor))?,
                Err(error) => self.end(Err(error))?,
            };
            Ok(if monitor.has_timed_out.load(Ordering::SeqCst) { TIMED_OUT } else { status })
        })
    }

    fn mount_build_directories<'a>(&'a self, monitor: &Monitor, namespaces: &'a Namespaces) -> Option<Mounter<'a>> {
        let calls = monitor.stopped_calls.lock().take()?;
        let directories = self.sandbox.build_directories.as_deref()?;
        Some(Mounter::start(directories, namespaces, calls, &self.sandbox.fuse.as_ref()?.target, self.init))
    }

    /// Waits for init, which is killed after an error.
    fn end(&self, result: Result<(), Error>) -> Result<u8, Error> {
        if result.is_err() {
            let _ = kill(self.init, Signal::SIGKILL);
        }
        result.and(wait(self.init).context("wait for the sandbox"))
    }

    /// Lets the command start, then forwards signals to it and mirrors its stops until init ends.
    fn forward(&self, monitor: &Monitor) -> Result<(), Error> {
        let signals = init::signal_fd(&init::forwarded()).context("receive signals")?;
        let deadline = self.sandbox.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let kill_all = || kill(self.init, Signal::SIGKILL).context("kill the sandbox");
        self.send(&Message::Continue)?;
        loop {
            let ready =
                channel::wait(&[self.channel.as_fd(), signals.as_fd()], deadline).context("wait for the sandbox")?;
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                monitor.has_timed_out.store(true, Ordering::SeqCst);
                return kill_all();
            } else if ready.first() == Some(&true) {
                match self.channel.receive().context("hear from the sandbox")? {
                    None => return Ok(()),
                    Some((Message::Failed(error), _)) => return Err(error),
                    Some((Message::Stopped(signal), _)) => {
                        suspend_job(signal).context("suspend the job")?;
                        init::take_pending(&Signal::SIGCONT.into());
                        self.send(&Message::Resumed)?;
                    }
                    _ => {}
                }
            } else if let Some(signal) = signals.read_signal().context("receive signals")? {
                match signal.ssi_signo as i32 {
                    libc::SIGTERM if self.sandbox.is_killed_by_sigterm => kill_all()?,
                    signal => self.send(&Message::Signal(signal))?,
                }
            }
        }
    }
}

/// A directory descriptor would lead out of the sandbox through `..`.
pub(crate) fn check_standard_streams() -> Result<(), Error> {
    let is_directory =
        |fd| rustix::fs::fstat(fd).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory);
    match restrict::standard_streams().into_iter().any(is_directory) {
        true => Err(Error::Confine("its standard input, output or error is a directory".to_owned())),
        false => Ok(()),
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

pub(crate) fn wait(init: Pid) -> io::Result<u8> {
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
