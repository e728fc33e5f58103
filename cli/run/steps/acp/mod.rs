//! `run --acp`: filters the Agent Client Protocol between an editor and the command.
//!
//! The protocol is JSON-RPC on standard input and output, one message a line. Its agents may ask the editor to write files
//! and run commands, which would happen outside the sandbox and its record. So the command gets pipes, and never the
//! editor's own streams. Each of its messages is parsed and encoded again, so that the editor reads what was judged.

mod messages;

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;

use nexus_client::notice::warn;
use nexus_errors::{CodedResult, Context, error};
use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use serde_json::Value;

use self::messages::Verdict;
use super::{Steps, hook, json, label, wait_for_input};

/// Messages carry whole files and images.
const MAX_LINE_BYTES: u64 = 64 << 20;
/// The most lines that wait for the command to read them.
const MAX_QUEUED: usize = 16;
/// The most warnings about the command's messages.
const MAX_WARNINGS: usize = 100;

/// This process's ends of the command's standard streams.
pub(crate) struct Filter {
    to_agent: PipeWriter,
    from_agent: PipeReader,
}

enum Input {
    Line(Vec<u8>),
    End,
}

impl Filter {
    /// Also returns the command's standard input and output.
    pub(crate) fn new() -> CodedResult<(Filter, [OwnedFd; 2])> {
        if errors_reach_editor()? {
            return Err(error!(InvalidInput, "standard error is joined to standard output, and would bypass --acp")
                .hint("send it elsewhere"));
        }
        let (input, to_agent) = io::pipe()?;
        let (from_agent, output) = io::pipe()?;
        Ok((Filter { to_agent, from_agent }, [input.into(), output.into()]))
    }

    /// Passes messages until the editor's input or the sandbox ends. Returns the thread that passes the command's output,
    /// which ends when the editor has taken the last of it.
    pub(crate) fn run(
        self,
        steps: Option<&Steps<'_>>,
        ended: BorrowedFd<'_>,
    ) -> io::Result<JoinHandle<io::Result<()>>> {
        let Filter { mut to_agent, from_agent } = self;
        // With a queue, a refusal does not wait behind a long prompt for an agent that is itself waiting to write.
        let (queue, queued) = mpsc::sync_channel(MAX_QUEUED);
        std::thread::Builder::new().spawn(move || {
            while let Ok(Input::Line(line)) = queued.recv()
                && to_agent.write_all(&line).is_ok()
            {}
        })?;
        let from_agent = AgentOutput { pipe: from_agent, ended: ended.try_clone_to_owned()? };
        let output = Output { replies: queue.clone(), warnings: 0 };
        let thread = std::thread::Builder::new().spawn(move || output.pass(from_agent))?;
        let result = pass_input(steps, &queue, ended);
        // The queue is closed if the command has closed its input.
        let _ = queue.send(Input::End);
        result.and(Ok(thread))
    }
}

/// Filters the streams that `exec` gives its command. The steps there come from the sandbox's hook.
pub fn with_filter<T>(exec: impl FnOnce([OwnedFd; 2]) -> T) -> CodedResult<T> {
    let (filter, streams) = Filter::new()?;
    let (ended, running) = io::pipe()?;
    // `exec` passes signals on, so no thread of the filter may take one.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK).map_err(io::Error::from)?;
    let thread = std::thread::Builder::new().spawn(move || filter.run(None, ended.as_fd()).and_then(join))?;
    mask.thread_set_mask().map_err(io::Error::from)?;
    let result = exec(streams);
    drop(running);
    join(thread).context("--acp has cut the connection to the editor")?;
    Ok(result)
}

pub(crate) fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn errors_reach_editor() -> io::Result<bool> {
    let output = rustix::fs::fstat(io::stdout())?;
    let errors = rustix::fs::fstat(io::stderr())?;
    Ok(output.st_dev == errors.st_dev && output.st_ino == errors.st_ino && !io::stdout().is_terminal())
}

/// Standard input, which ends early with the sandbox.
struct EditorInput<'a> {
    file: File,
    ended: BorrowedFd<'a>,
}

impl Read for EditorInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if wait_for_input(&self.file, self.ended)? { self.file.read(buffer) } else { Ok(0) }
    }
}

/// The command's standard output. A process that it leaves in a detached sandbox may keep that open.
struct AgentOutput {
    pipe: PipeReader,
    ended: OwnedFd,
}

impl Read for AgentOutput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let has_more = wait_for_input(&self.pipe, self.ended.as_fd())? || rustix::io::ioctl_fionread(&self.pipe)? > 0;
        if has_more { self.pipe.read(buffer) } else { Ok(0) }
    }
}

fn pass_input(steps: Option<&Steps<'_>>, queue: &SyncSender<Input>, ended: BorrowedFd<'_>) -> io::Result<()> {
    let mut input = BufReader::new(EditorInput { file: io::stdin().as_fd().try_clone_to_owned()?.into(), ended });
    let mut about_folders = Vec::new();
    while let Some(mut line) = read_line(&mut input)? {
        // The editor is trusted, so the agent may answer for itself what cannot be parsed.
        if let Ok(mut parsed) = json::parse(&line) {
            for message in messages::each(&mut parsed) {
                messages::remove_capabilities(message);
                if let Some(steps) = steps {
                    for dir in messages::folders(message) {
                        if let Some(warning) = steps.advice.check_folder(dir.as_ref())
                            && !about_folders.contains(&warning)
                        {
                            warn(&warning);
                            about_folders.push(warning);
                        }
                    }
                    begin_step(message, steps, &mut about_folders);
                }
            }
            line = encode(&parsed);
        }
        if queue.send(Input::Line(line)).is_err() {
            break;
        }
    }
    Ok(())
}

fn begin_step(message: &mut Value, steps: &Steps<'_>, about_folders: &mut Vec<String>) {
    let Some(text) = messages::prompt_text(message) else { return };
    if let Some(warning) = steps.prompt(&text) {
        warn(&warning);
    }
    let conversation = message.pointer("/params/sessionId").and_then(Value::as_str).unwrap_or_default();
    let mut lines = std::mem::take(about_folders);
    let mut notes = Vec::new();
    // A slash command would take a note for its arguments.
    if !text.trim_start().starts_with('/') {
        notes.extend(lines.iter().map(|line| hook::message(line)).chain(steps.take_note(conversation)));
    }
    lines.extend(steps.take_for_user(&steps.redacted(&text)));
    // Editors keep standard error in a log that few people read.
    if !lines.is_empty() && !conversation.is_empty() {
        let lines: Vec<_> = lines.iter().map(|line| hook::message(line)).collect();
        // The thread of the command's output reports an editor that cannot be written to.
        let _ = write_to_editor(&encode(&messages::notice(conversation, &lines)));
    }
    for note in notes {
        messages::append_to_prompt(message, &note);
    }
}

/// The command's standard output on its way to the editor.
struct Output {
    replies: SyncSender<Input>,
    warnings: usize,
}

impl Output {
    fn pass(mut self, from_agent: AgentOutput) -> io::Result<()> {
        let result = self.pass_lines(&mut BufReader::new(from_agent));
        // An agent that nobody hears would otherwise wait for ever.
        let _ = self.replies.send(Input::End);
        match result {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }

    fn pass_lines(&mut self, output: &mut impl BufRead) -> io::Result<()> {
        while let Some(line) = read_line(output)? {
            if line.trim_ascii().is_empty() {
                continue;
            }
            let mut parsed = json::parse(&line).unwrap_or_default();
            let passes = match &mut parsed {
                Value::Array(batch) => {
                    batch.retain_mut(|message| self.admit(message, &line));
                    !batch.is_empty()
                }
                message => self.admit(message, &line),
            };
            if passes {
                write_to_editor(&encode(&parsed))?;
            }
        }
        Ok(())
    }

    fn admit(&mut self, message: &mut Value, line: &[u8]) -> bool {
        match messages::filter(message) {
            Verdict::Pass => return true,
            Verdict::Refuse { method, reply } => {
                self.warn("refused a call that the editor may carry out outside the sandbox", method.as_bytes());
                if let Some(reply) = reply {
                    // The queue is closed once the command's input is.
                    let _ = self.replies.send(Input::Line(encode(&reply)));
                }
            }
            Verdict::Invalid => self.warn("kept output from the editor, because it is not JSON-RPC", line),
        }
        false
    }

    fn warn(&mut self, what: &str, subject: &[u8]) {
        self.warnings += 1;
        if self.warnings <= MAX_WARNINGS {
            warn(&format!("--acp {what}: {}", label(&String::from_utf8_lossy(subject))));
        }
        if self.warnings == MAX_WARNINGS {
            warn("--acp goes on filtering, without further warnings");
        }
    }
}

/// Editors may give their children non-blocking streams.
fn write_to_editor(mut bytes: &[u8]) -> io::Result<()> {
    // The lock keeps the messages of two threads apart.
    let output = io::stdout().lock();
    while !bytes.is_empty() {
        match rustix::io::write(&output, bytes) {
            Ok(written) => bytes = bytes.get(written..).unwrap_or_default(),
            Err(Errno::AGAIN | Errno::INTR) => {
                rustix::io::retry_on_intr(|| rustix::event::poll(&mut [PollFd::new(&output, PollFlags::OUT)], None))?;
            }
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

fn read_line(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    input.take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut line)?;
    if line.len() as u64 > MAX_LINE_BYTES {
        return Err(io::Error::other(format!("a message is longer than {} MiB", MAX_LINE_BYTES >> 20)));
    }
    Ok((!line.is_empty()).then_some(line))
}

fn encode(message: &Value) -> Vec<u8> {
    format!("{message}\n").into_bytes()
}
