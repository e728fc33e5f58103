//! The lines of the control protocol, whatever the requests in them, and the one reader of replies.
//!
//! ```text
//! > {"version":2,"request":{"do":"status"}}
//! < {"version":1,"reply":{"is":"status", ...}}
//! < {"version":1,"error":"it is in use: close it","code":"busy","hint":"close it","accepts":2}
//! ```
//!
//! Any number of lines with a `part` or `progress` may come before the reply or error. `error` has the whole text,
//! including the hint.
//!
//! A daemon that is too old must be found out before it executes anything. Release 0.5.0 and all before it refuse a
//! request of version 2 unread, with an error that lacks `accepts`. Only then does the client ask whether the daemon is of
//! 0.5.0, and if so, it sends the request again as version 1. A current daemon thus costs one round trip.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{ConnectError, Endpoint};

/// The version of this release's requests.
pub const VERSION: u32 = 2;
/// The version of the requests of release 0.5.0, and of all replies.
pub const BASE_VERSION: u32 = 1;
/// Maximum size of a request, including its newline.
pub const MAX_REQUEST_BYTES: u64 = 1 << 20;
/// Maximum size of a reply, including its newline.
pub const MAX_REPLY_BYTES: u64 = 16 << 20;

/// A request on the wire.
#[derive(Serialize, Deserialize)]
pub struct RequestLine<Q> {
    version: u32,
    /// The request.
    pub request: Q,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// Whether the client accepts lines of progress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub progress: bool,
}

/// A reply on the wire. Exactly one of `progress`, `part`, `reply` and `error` is set.
#[derive(Serialize, Deserialize)]
struct Fields<R> {
    version: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    part: Option<R>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply: Option<R>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<ErrorCode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    /// With an error, the latest version of requests that the daemon accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    accepts: Option<u32>,
}

/// One line of a daemon's answer.
pub enum ReplyLine<R> {
    /// How far the request is.
    Progress(String),
    /// A part of a streamed result.
    Part(R),
    /// The last line.
    Result(CodedResult<R>),
}

impl<R: Serialize> ReplyLine<R> {
    /// Encodes the line, without its newline.
    pub fn encode(self) -> io::Result<Vec<u8>> {
        let empty = Fields {
            version: BASE_VERSION,
            progress: None,
            part: None,
            reply: None,
            error: None,
            code: None,
            hint: None,
            accepts: None,
        };
        let fields = match self {
            ReplyLine::Progress(text) => Fields { progress: Some(text), ..empty },
            ReplyLine::Part(part) => Fields { part: Some(part), ..empty },
            ReplyLine::Result(Ok(reply)) => Fields { reply: Some(reply), ..empty },
            ReplyLine::Result(Err(error)) => Fields {
                error: Some(error.to_string()),
                code: Some(error.code()),
                hint: error.next_step().map(str::to_owned),
                accepts: Some(VERSION),
                ..empty
            },
        };
        Ok(serde_json::to_vec(&fields)?)
    }
}

/// Why a call has no reply.
#[derive(Debug)]
pub enum CallError {
    /// No server took the request, or the connection was lost.
    Connect(ConnectError),
    /// The answer is malformed or ends early, or a socket has failed.
    Malformed(io::Error),
    /// The daemon, or the receiver of a part, returned an error.
    Refused(CodedError),
}

/// Where the lines before the reply go.
pub struct Receiver<'a, R> {
    /// Gets the parts of a streamed result. An error ends the call.
    pub parts: &'a mut dyn FnMut(R) -> CodedResult<()>,
    /// Gets the lines of progress. Without it, none are asked for.
    pub progress: Option<&'a dyn Fn(&str)>,
}

/// A way to a daemon.
pub trait Transport {
    /// Sends a request line on a new connection, and passes each line of the answer to `on_line` until that breaks.
    fn send(&self, request: &[u8], on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), CallError>;

    /// The daemon's process id, if it is known to be on this machine.
    fn daemon_pid(&self) -> Option<u32>;
}

struct ToServer<'a> {
    endpoint: &'a Endpoint,
    timeout: Duration,
}

impl Transport for ToServer<'_> {
    fn send(&self, request: &[u8], on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), CallError> {
        crate::control(self.endpoint, request, self.timeout, on_line).map_err(CallError::Connect)
    }

    fn daemon_pid(&self) -> Option<u32> {
        None
    }
}

/// The last line of an answer.
enum Ending<R> {
    Reply(R),
    Error(CodedError),
    /// An error from a daemon that accepts only [`BASE_VERSION`].
    BaseError(CodedError),
    /// An error without a code. Every supported release sends one.
    UncodedError,
}

impl<R: DeserializeOwned> Receiver<'_, R> {
    /// Sends a request to a server, and returns the reply. `timeout` applies to each line.
    pub fn call(&mut self, endpoint: &Endpoint, request: &impl Serialize, timeout: Duration) -> Result<R, CallError> {
        self.exchange(&ToServer { endpoint, timeout }, request, None)
    }

    /// Sends a request, and returns the reply. A daemon that is older than 0.5.0 is refused before it executes anything.
    pub fn exchange(
        &mut self,
        transport: &dyn Transport,
        request: &impl Serialize,
        token: Option<&str>,
    ) -> Result<R, CallError> {
        let mut ending = self.attempt(transport, &self.encode(VERSION, request, token)?)?;
        if matches!(&ending, Ending::BaseError(error) if error.code() == ErrorCode::Unsupported) {
            self.check_release(transport, token)?;
            ending = self.attempt(transport, &self.encode(BASE_VERSION, request, token)?)?;
        }
        match ending {
            Ending::Reply(reply) => Ok(reply),
            Ending::Error(error) | Ending::BaseError(error) => Err(CallError::Refused(error)),
            Ending::UncodedError => Err(too_old(transport)),
        }
    }

    /// Fails unless a daemon that accepts only [`BASE_VERSION`] is of release 0.5.0.
    ///
    /// Only operators may ask for its status. So this names a request that came with 0.5.0, and leaves out its argument.
    /// The parser's answer tells the releases apart, whoever asks, and nothing is executed or logged.
    fn check_release(&mut self, transport: &dyn Transport, token: Option<&str>) -> Result<(), CallError> {
        let probe = serde_json::json!({ "do": "runs", "ask": { "op": "take_news" } });
        match self.attempt(transport, &self.encode(BASE_VERSION, &probe, token)?)? {
            Ending::BaseError(error) => match error.code() {
                ErrorCode::Unsupported => Ok(()),
                ErrorCode::UnknownRequest => Err(too_old(transport)),
                _ => Err(CallError::Refused(error)),
            },
            Ending::UncodedError => Err(too_old(transport)),
            // A newer daemon has taken over meanwhile.
            Ending::Reply(_) | Ending::Error(_) => Ok(()),
        }
    }

    /// Encodes a request, without its newline.
    fn encode(&self, version: u32, request: &impl Serialize, token: Option<&str>) -> Result<Vec<u8>, CallError> {
        let token = token.map(str::to_owned);
        let line = RequestLine { version, request, token, progress: self.progress.is_some() };
        let line = serde_json::to_vec(&line).map_err(malformed)?;
        if line.len() as u64 >= MAX_REQUEST_BYTES {
            let error = error!(LimitExceeded, "the request is longer than {MAX_REQUEST_BYTES} bytes");
            return Err(CallError::Refused(error));
        }
        Ok(line)
    }

    fn attempt(&mut self, transport: &dyn Transport, request: &[u8]) -> Result<Ending<R>, CallError> {
        let mut result = None;
        let ended = transport.send(request, &mut |line| {
            result = self.accept(line).transpose();
            if result.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        result.unwrap_or_else(|| Err(ended.err().unwrap_or_else(CallError::closed)))
    }

    /// Returns a line if it is the last, and otherwise passes it on.
    fn accept(&mut self, line: &[u8]) -> Result<Option<Ending<R>>, CallError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(line).map_err(malformed)?;
        if version != BASE_VERSION {
            return Err(CallError::Refused(error!(
                Unsupported,
                "the daemon replies in version {version} of the control protocol, which this nexus-fuse cannot read"
            )));
        }
        match serde_json::from_slice::<Fields<R>>(line).map_err(malformed)? {
            Fields { error: Some(_), code: None, .. } => Ok(Some(Ending::UncodedError)),
            Fields { error: Some(text), code: Some(code), hint, accepts, .. } => {
                let error = decode_error(&text, code, hint);
                Ok(Some(if accepts.is_some() { Ending::Error(error) } else { Ending::BaseError(error) }))
            }
            Fields { reply: Some(reply), .. } => Ok(Some(Ending::Reply(reply))),
            Fields { part: Some(part), .. } => (self.parts)(part).map(|()| None).map_err(CallError::Refused),
            Fields { progress: Some(text), .. } => {
                self.progress.inspect(|progress| progress(&text));
                Ok(None)
            }
            _ => Err(CallError::Malformed(io::Error::new(io::ErrorKind::InvalidData, "empty reply"))),
        }
    }
}

/// The refusal of a daemon that is older than 0.5.0. Its program may have been replaced, so the advice does not need that.
fn too_old(transport: &dyn Transport) -> CallError {
    let stop = match transport.daemon_pid() {
        Some(pid) => format!("`kill {pid}`"),
        None => "SIGTERM on its machine".to_owned(),
    };
    let error = error!(
        UnknownRequest,
        "the daemon is older than 0.5.0, so nexus-fuse {} cannot work with it",
        env!("CARGO_PKG_VERSION")
    );
    CallError::Refused(error.hint(format!(
        "stop it with {stop}, which unmounts its volume, and then mount or serve the same data with this release. If it \
         shares zones or must stay mounted, upgrade it to 0.5.0 first, with that release's nexus-fuse"
    )))
}

impl CallError {
    /// The error for a connection that ends before the reply.
    fn closed() -> CallError {
        CallError::Malformed(io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed without a reply"))
    }
}

fn malformed(error: serde_json::Error) -> CallError {
    CallError::Malformed(error.into())
}

fn decode_error(text: &str, code: ErrorCode, hint: Option<String>) -> CodedError {
    if code == ErrorCode::Unsupported
        && let Some(error) = unknown_request(text)
    {
        return error;
    }
    let message = hint.as_ref().and_then(|hint| text.strip_suffix(hint.as_str())?.strip_suffix(": "));
    match message.zip(hint) {
        Some((message, hint)) => CodedError::new(code, message).hint(hint),
        None => CodedError::new(code, text),
    }
}

/// Explains the parser's error for a request or field that the daemon does not know, which lists all that it knows.
fn unknown_request(parser_error: &str) -> Option<CodedError> {
    let starts = ["invalid request: unknown variant ", "invalid request: unknown field "];
    let (cause, _) =
        parser_error.split_once(", ").filter(|_| starts.iter().any(|start| parser_error.starts_with(start)))?;
    let error = error!(
        UnknownRequest,
        "{cause}: the daemon is older than this nexus-fuse {}, and lacks the command or one of its flags",
        env!("CARGO_PKG_VERSION")
    );
    Some(error.hint("upgrade it with `nexus-fuse restart`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A daemon that answers every request with one line.
    struct Answers(Vec<u8>);

    impl Transport for Answers {
        fn send(&self, _: &[u8], on_line: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), CallError> {
            assert!(on_line(&self.0).is_break());
            Ok(())
        }

        fn daemon_pid(&self) -> Option<u32> {
            None
        }
    }

    fn error_in(line: &[u8]) -> CodedError {
        match (Receiver::<u8> { parts: &mut |_| Ok(()), progress: None }).exchange(&Answers(line.to_vec()), &0, None) {
            Err(CallError::Refused(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_error_keeps_its_code_and_hint_whatever_its_text_says() {
        let error = error!(InvalidInput, "\"a depends on b\" is not a directory").hint("name one");
        let line = ReplyLine::<u8>::Result(Err(error.clone())).encode().unwrap();
        assert_eq!(error_in(&line), error);
    }

    #[test]
    fn a_request_that_the_daemon_does_not_know_is_explained_with_this_version() {
        for unknown in ["variant", "field"] {
            let error = error!(Unsupported, "invalid request: unknown {unknown} `later`, expected one of `a`, `b`");
            let error = error_in(&ReplyLine::<u8>::Result(Err(error)).encode().unwrap());
            let cause = concat!("`later`: the daemon is older than this nexus-fuse ", env!("CARGO_PKG_VERSION"));
            assert_eq!(error.code(), ErrorCode::UnknownRequest);
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
