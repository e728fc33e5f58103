//! Both ends of the socket beside the status file. A connection carries one request and its reply, in JSON.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::BorrowedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nexus_errors::{CodedResult, Context, error};
use nexus_sandbox::Monitor;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Steps, wait_for_input};
use crate::status;

/// Enough for a label and an id in which every character is escaped.
const MAX_REQUEST_BYTES: usize = 16 << 10;
/// Clients are served one at a time, and each has this long to send its request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after each client. It bounds the processor time that a command can use outside its own limits.
const PAUSE: Duration = Duration::from_millis(5);

/// All that a command can ask for.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Checkpoint {
        label: String,
    },
    Prompt {
        label: String,
        #[serde(default)]
        conversation: String,
    },
    Note {
        conversation: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct AddedCheckpoint {
    pub run: u64,
    pub checkpoint: u32,
}

#[derive(Serialize, Deserialize, Default)]
pub(super) struct PromptReply {
    /// For the user.
    pub warning: Option<String>,
    /// Further lines for the user.
    pub advice: Vec<String>,
    /// For the model.
    pub note: Option<String>,
}

/// Adds a checkpoint to the run that this process is in.
pub fn add_own_checkpoint(label: &str) -> CodedResult<AddedCheckpoint> {
    ask(&Request::Checkpoint { label: super::label(label) })
}

pub(super) fn report_prompt(text: &str, conversation: &str) -> CodedResult<PromptReply> {
    ask(&Request::Prompt { label: super::label(text), conversation: super::label(conversation) })
}

/// Gets the note for a prompt whose step somebody else begins.
pub(super) fn fetch_note(conversation: &str) -> CodedResult<PromptReply> {
    ask(&Request::Note { conversation: super::label(conversation) })
}

fn ask<T: DeserializeOwned>(request: &Request) -> CodedResult<T> {
    let status = status::own_file().ok_or_else(|| error!(InvalidState, "this process is in no run"))?;
    let exchange = || -> io::Result<CodedResult<T>> {
        let mut stream = UnixStream::connect(status.with_file_name(Monitor::SOCKET))?;
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
    };
    exchange().context("cannot reach `nexus-fuse run` from its sandbox")?
}

/// Answers requests until the sandbox has ended.
pub(crate) fn serve(listener: &UnixListener, steps: &Steps<'_>, ended: BorrowedFd<'_>) -> io::Result<()> {
    while wait_for_input(listener, ended)? {
        // A failure concerns only this client, which then gets no reply.
        let _ = listener.accept().and_then(|(stream, _)| answer(stream, steps));
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

fn answer(mut stream: UnixStream, steps: &Steps<'_>) -> io::Result<()> {
    let reply = match serde_json::from_slice(&read_request(&mut stream)?) {
        Ok(Request::Checkpoint { label }) => serde_json::to_vec(&steps.checkpoint(&label)),
        Ok(Request::Prompt { label, conversation }) => {
            serde_json::to_vec(&CodedResult::Ok(steps.prompt_from_hook(&label, &conversation)))
        }
        Ok(Request::Note { conversation }) => serde_json::to_vec(&CodedResult::Ok(steps.note_for_hook(&conversation))),
        Err(_) => serde_json::to_vec(&CodedResult::<()>::Err(error!(Protocol, "a command can only add a step"))),
    };
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all(&reply?)
}

fn read_request(stream: &mut UnixStream) -> io::Result<Vec<u8>> {
    let deadline = Instant::now() + CLIENT_TIMEOUT;
    let mut request = vec![0; MAX_REQUEST_BYTES];
    let mut length = 0;
    while let Some(free) = request.get_mut(length..) {
        // A timeout of zero is an error.
        stream.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
        match stream.read(free)? {
            0 => break,
            read => length += read,
        }
    }
    request.truncate(length);
    Ok(request)
}
