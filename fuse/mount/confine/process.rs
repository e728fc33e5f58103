//! The parent's side: starts the child, has its FUSE device served, passes on its output, and kills it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nexus_control::socket::Receiver;
use nexus_errors::{CodedResult, error};
use nexus_fuse_transport::Session;
use nexus_services::api::{Exit, Launch, RawPath};
use nexus_services::{Stream, Watcher};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::{Notice, Order, PROCESS_NAME};

/// The interval between the checks of the timeout and of the watcher.
const STEP: Duration = Duration::from_millis(50);
/// How long the child may take to read its order.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the child gets to kill and reap the sandbox, before it is killed itself.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the view's connection may outlast the child.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most that is read from a pipe at once. No pipe of an unprivileged process holds more.
const PIPE_BYTES: usize = 1 << 20;

/// Runs a command, from which `hide` is hidden. `serve` starts to serve its view on a FUSE device, and its result is
/// dropped once that connection has ended.
///
/// The calling thread must outlive the child, which dies with it. That holds because this returns only afterwards.
pub fn run<S: AsRef<Session>>(
    launch: &Launch,
    hide: Vec<RawPath>,
    serve: impl FnOnce(OwnedFd) -> CodedResult<S>,
    watcher: &mut dyn Watcher,
) -> Exit {
    let mut launch = launch.clone();
    let containment = match launch.take_containment() {
        Ok(containment) => containment,
        Err(error) => return Exit::Failed(error.to_string()),
    };
    let mut process = match Process::start(launch.joins_output) {
        Ok(process) => process,
        Err(error) => return Exit::Failed(format!("cannot start a process: {error}")),
    };
    let (mut serve, mut served) = (Some(serve), None);
    let mut on_device = |device| {
        served = serve.take().map(|serve| serve(device)).transpose()?;
        Ok(())
    };
    let order = Order { launch, containment, hide };
    if let Err(error) = process.send(&order).and_then(|()| process.follow(order.timeout(), &mut on_device, watcher)) {
        process.stop(Exit::Failed(format!("lost contact with the sandbox: {error}")));
        process.kill();
    }
    let exit = process.wait();
    match served.map_or(Ok(()), |served| await_end(served.as_ref())) {
        Err(problem) if matches!(exit, Exit::Status(_)) => Exit::Failed(problem.to_string()),
        _ => exit,
    }
}

/// The connection ends with the sandbox's last process, unless that has passed a descriptor to one outside.
fn await_end(session: &Session) -> CodedResult<()> {
    let start = Instant::now();
    while session.is_served() {
        if start.elapsed() > CLOSE_TIMEOUT {
            return Err(error!(Busy, "its files are still in use after it has ended"));
        }
        std::thread::sleep((start.elapsed() / 4).clamp(Duration::from_micros(200), STEP));
    }
    session.wait().map_err(|problem| error!(Io, "its view has failed: {problem}"))
}

struct Process {
    child: Child,
    socket: UnixStream,
    /// Those that are still open.
    pipes: Vec<(Stream, File)>,
    /// Why the command has not started, as the child tells it.
    problem: Option<String>,
    /// The start of the child's next notice.
    partial: Vec<u8>,
    /// Why and when it was told to stop.
    stopped: Option<(Exit, Instant)>,
}

impl Process {
    fn start(joins_output: bool) -> io::Result<Process> {
        let ((socket, theirs), output, errors) = (UnixStream::pair()?, io::pipe()?, io::pipe()?);
        let mut command = Command::new("/proc/self/exe");
        let stderr = if joins_output { output.1.try_clone()? } else { errors.1 };
        command.arg0(PROCESS_NAME).current_dir("/").stdin(OwnedFd::from(theirs)).stdout(output.1).stderr(stderr);
        let pipes = [(Stream::Output, output.0), (Stream::Error, errors.0)];
        let pipes = pipes.map(|(stream, pipe)| (stream, OwnedFd::from(pipe).into())).into();
        Ok(Process { child: command.spawn()?, socket, pipes, problem: None, partial: Vec::new(), stopped: None })
    }

    fn send(&mut self, order: &Order) -> io::Result<()> {
        let mut line = serde_json::to_vec(order)?;
        line.push(b'\n');
        self.socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        self.socket.write_all(&line)
    }

    /// Returns once the child has closed its socket, which it does by exiting.
    fn follow(
        &mut self,
        timeout: Duration,
        on_device: &mut dyn FnMut(OwnedFd) -> CodedResult<()>,
        watcher: &mut dyn Watcher,
    ) -> io::Result<()> {
        let started = Instant::now();
        let (mut check_at, mut buffer) = (started, vec![0; PIPE_BYTES]);
        loop {
            if check_at <= Instant::now() {
                check_at = Instant::now() + STEP;
                match self.stopped.as_ref().map(|(_, at)| at.elapsed()) {
                    Some(waited) if waited > KILL_TIMEOUT => self.kill(),
                    None if !watcher.may_continue() => self.stop(Exit::Stopped),
                    None if started.elapsed() >= timeout => self.stop(Exit::TimedOut),
                    _ => {}
                }
            }
            if !self.pass_output(check_at.saturating_duration_since(Instant::now()), &mut buffer, watcher)? {
                continue;
            }
            let mut receiver = Receiver { stream: &self.socket, deadline: Instant::now() + SEND_TIMEOUT, fd: None };
            match (receiver.read(&mut buffer), receiver.fd) {
                (_, Some(device)) => match on_device(device) {
                    // A child that has gone meanwhile shows at the next read.
                    Ok(()) => drop(self.socket.write_all(&[0])),
                    Err(problem) => self.stop(Exit::Failed(problem.to_string())),
                },
                (Ok(0), None) => return self.pass_output(Duration::ZERO, &mut buffer, watcher).map(drop),
                (Ok(length), None) => self.hear(buffer.get(..length).unwrap_or_default(), watcher)?,
                (Err(error), None) if error.kind() == io::ErrorKind::Interrupted => {}
                (Err(error), None) => return Err(error),
            }
        }
    }

    fn hear(&mut self, bytes: &[u8], watcher: &mut dyn Watcher) -> io::Result<()> {
        self.partial.extend(bytes);
        let complete = self.partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let lines: Vec<u8> = self.partial.drain(..complete).collect();
        for notice in serde_json::Deserializer::from_slice(&lines).into_iter() {
            match notice? {
                Notice::Failed(problem) => self.problem = Some(problem),
                Notice::Connection(connection) => watcher.connection(connection),
                Notice::LimitHit(limit) => {
                    watcher.output(Stream::Error, format!("nexus-fuse: the command hit {limit}\n").as_bytes());
                    watcher.limit_hit(&limit);
                }
            }
        }
        Ok(())
    }

    /// Waits up to `wait` for output or a message, and passes on the output. Returns whether there is a message.
    fn pass_output(&mut self, wait: Duration, buffer: &mut [u8], watcher: &mut dyn Watcher) -> io::Result<bool> {
        let mut fds: Vec<_> = self.pipes.iter().map(|(_, pipe)| PollFd::new(pipe, PollFlags::IN)).collect();
        fds.push(PollFd::new(&self.socket, PollFlags::IN));
        let wait = Timespec::try_from(wait).map_err(io::Error::other)?;
        rustix::io::retry_on_intr(|| poll(&mut fds, Some(&wait)))?;
        let mut is_ready = fds.iter().map(|fd| !fd.revents().is_empty()).collect::<Vec<_>>().into_iter();
        self.pipes.retain_mut(|(stream, pipe)| {
            if is_ready.next() != Some(true) {
                return true;
            }
            let bytes = pipe.read(buffer).ok().and_then(|length| buffer.get(..length));
            bytes.filter(|bytes| !bytes.is_empty()).map(|bytes| watcher.output(*stream, bytes)).is_some()
        });
        Ok(is_ready.next() == Some(true))
    }

    /// Has the child kill the sandbox. The first reason counts.
    fn stop(&mut self, why: Exit) {
        self.stopped.get_or_insert((why, Instant::now()));
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
    }

    /// Kills the child and the sandbox's first process, which is in its group.
    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
    }

    fn wait(mut self) -> Exit {
        match (self.child.wait(), self.stopped) {
            (_, Some((why, _))) => why,
            _ if self.problem.is_some() => Exit::Failed(self.problem.unwrap_or_default()),
            (Ok(status), None) => match status.code() {
                Some(code) => Exit::Status(code as u8),
                None => Exit::Failed(format!("its sandbox was killed ({status})")),
            },
            (Err(error), None) => Exit::Failed(format!("cannot wait for its sandbox: {error}")),
        }
    }
}
