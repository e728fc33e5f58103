//! The lines of the control protocol, whatever the requests in them, and the one reader of replies.
//!
//! ```text
//! > {"version":1,"request":{"do":"status"}}
//! < {"version":1,"reply":{"is":"status", ...}}
//! < {"version":1,"error":"it is in use: close it","code":"busy","hint":"close it"}
//! ```
//!
//! Any number of lines with a `part` or `progress` may come before the reply or error. `error` has the whole text,
//! because the releases of 0.1.0 know no other key.

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, ErrorCode, error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{ConnectError, Endpoint};

/// The protocol version. Both sides reject any other.
pub const VERSION: u32 = 1;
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
    /// Whether the client accepts lines of progress. A daemon of release 0.1.0 ignores it, and sends none.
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
        let empty =
            Fields { version: VERSION, progress: None, part: None, reply: None, error: None, code: None, hint: None };
        let fields = match self {
            ReplyLine::Progress(text) => Fields { progress: Some(text), ..empty },
            ReplyLine::Part(part) => Fields { part: Some(part), ..empty },
            ReplyLine::Result(Ok(reply)) => Fields { reply: Some(reply), ..empty },
            ReplyLine::Result(Err(error)) => Fields {
                error: Some(error.to_string()),
                code: Some(error.code()),
                hint: error.next_step().map(str::to_owned),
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
    /// The answer is malformed, or ends early.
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

impl<R: DeserializeOwned> Receiver<'_, R> {
    /// Encodes a request, without its newline.
    pub fn encode(&self, request: &impl Serialize, token: Option<&str>) -> Result<Vec<u8>, CallError> {
        let token = token.map(str::to_owned);
        let line = RequestLine { version: VERSION, request, token, progress: self.progress.is_some() };
        let line = serde_json::to_vec(&line).map_err(malformed)?;
        if line.len() as u64 >= MAX_REQUEST_BYTES {
            let error = error!(LimitExceeded, "the request is longer than {MAX_REQUEST_BYTES} bytes");
            return Err(CallError::Refused(error));
        }
        Ok(line)
    }

    /// Returns the reply in a line, or passes the line on.
    pub fn accept(&mut self, line: &[u8]) -> Result<Option<R>, CallError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(line).map_err(malformed)?;
        if version != VERSION {
            return Err(CallError::Refused(error!(
                Unsupported,
                "the daemon speaks version {version} of the control protocol, but this nexus-fuse speaks version {VERSION}"
            )));
        }
        match serde_json::from_slice::<Fields<R>>(line).map_err(malformed)? {
            Fields { error: Some(text), code, hint, .. } => Err(CallError::Refused(decode_error(&text, code, hint))),
            Fields { reply: Some(reply), .. } => Ok(Some(reply)),
            Fields { part: Some(part), .. } => (self.parts)(part).map(|()| None).map_err(CallError::Refused),
            Fields { progress: Some(text), .. } => {
                self.progress.inspect(|progress| progress(&text));
                Ok(None)
            }
            _ => Err(CallError::Malformed(io::Error::new(io::ErrorKind::InvalidData, "empty reply"))),
        }
    }

    /// Sends a request to a server, and returns the reply. `timeout` applies to each line.
    pub fn call(&mut self, endpoint: &Endpoint, request: &impl Serialize, timeout: Duration) -> Result<R, CallError> {
        let request = self.encode(request, None)?;
        let mut result = None;
        let ended = crate::control(endpoint, &request, timeout, &mut |line| {
            result = self.accept(line).transpose();
            if result.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        result.unwrap_or_else(|| Err(ended.map_or_else(CallError::Connect, |()| CallError::closed())))
    }
}

impl CallError {
    /// The error for a connection that ends before the reply.
    pub fn closed() -> CallError {
        CallError::Malformed(io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed without a reply"))
    }
}

fn malformed(error: serde_json::Error) -> CallError {
    CallError::Malformed(error.into())
}

fn decode_error(text: &str, code: Option<ErrorCode>, hint: Option<String>) -> CodedError {
    if let Some(error) = unknown_request(text).filter(|_| matches!(code, None | Some(ErrorCode::Unsupported))) {
        return error;
    }
    let Some(code) = code else { return decode_released_error(text) };
    let message = hint.as_ref().and_then(|hint| text.strip_suffix(hint.as_str())?.strip_suffix(": "));
    match message.zip(hint) {
        Some((message, hint)) => CodedError::new(code, message).hint(hint),
        None => CodedError::new(code, text),
    }
}

/// Guesses the code of an error from a daemon of release 0.1.0, which sends only its text.
fn decode_released_error(text: &str) -> CodedError {
    const WORDS: [(&str, ErrorCode); 8] = [
        ("permission denied", ErrorCode::PermissionDenied),
        ("there is none of that name", ErrorCode::NotFound),
        ("there is no snapshot", ErrorCode::NotFound),
        ("there is no branch", ErrorCode::NotFound),
        ("already exists", ErrorCode::AlreadyExists),
        ("it is in use", ErrorCode::Busy),
        ("depends on", ErrorCode::Busy),
        ("this build cannot use", ErrorCode::Unsupported),
    ];
    let found = WORDS.iter().find(|(words, _)| text.contains(words));
    CodedError::new(found.map_or(ErrorCode::Unknown, |(_, code)| *code), text)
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

    fn error_in(line: &[u8]) -> CodedError {
        match (Receiver::<u8> { parts: &mut |_| Ok(()), progress: None }).accept(line) {
            Err(CallError::Refused(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_error_keeps_its_code_and_hint_whatever_its_text_says() {
        let error = error!(InvalidInput, "\"a depends on b\" is not a directory").hint("name one");
        let line = ReplyLine::<u8>::Result(Err(error.clone())).encode().unwrap();
        assert_eq!(error_in(&line), error);
        let json: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(json["error"], error.to_string(), "a released client reads only this key");
    }

    #[test]
    fn the_errors_of_a_released_daemon_get_codes() {
        let code = |text: &str| error_in(format!(r#"{{"version":1,"error":"{text}"}}"#).as_bytes()).code();
        assert_eq!(code("permission denied: no token"), ErrorCode::PermissionDenied);
        assert_eq!(code("there is no branch named b"), ErrorCode::NotFound);
        assert_eq!(code("invalid request: unknown variant `later`, expected one of `a`"), ErrorCode::UnknownRequest);
        assert_eq!(code("no, thanks"), ErrorCode::Unknown);
    }
}
