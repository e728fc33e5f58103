//! The client daemon's control socket. It forwards requests to the server with the mount's token, so only the daemon's
//! user and root may use it.

use std::io::{self, BufReader, Write};
use std::ops::ControlFlow;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_control::{MAX_REQUEST_BYTES, Peer, Reply, Request, denial, encode_reply, known_request, socket};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_remote::RemoteFs;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Info;
use crate::adapter::{FuseHandler, write_back_pages};
use crate::daemon::concerns_files;
use crate::daemon::restart::RestartRequest;
use crate::daemon::run::Event;

/// The line that asks for the daemon's [`Info`].
pub(super) const INFO_REQUEST: &[u8] = b"info\n";

/// The line that asks for an empty line now, and for the daemon's result when it exits.
pub(super) const FAREWELL_REQUEST: &[u8] = b"farewell\n";

/// The line that asks the daemon to send its pending changes, and for the result.
pub(super) const SEND_REQUEST: &[u8] = b"send\n";

/// How long a command may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server may take for each reply line. Commands apply shorter limits of their own.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3600);
/// The pause after a failed accept, which would fail again at once.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The answer to [`INFO_REQUEST`].
#[derive(Serialize, Deserialize)]
pub(crate) struct InfoReply {
    #[serde(flatten)]
    info: Info,
    pub warning: Option<String>,
}

/// What the socket answers with.
pub(crate) struct Relay {
    /// The mount's session, which has the current token.
    pub fs: Weak<RemoteFs>,
    /// The handler of the mount, whose mapped pages the server knows nothing of.
    pub handler: Weak<FuseHandler>,
    pub info: Box<dyn Fn() -> Option<Info> + Send + Sync>,
    pub events: Sender<Event>,
    /// The connections that wait for the daemon's result.
    pub waiting: Arc<Mutex<Vec<UnixStream>>>,
}

impl Relay {
    /// Serves `listener` until the process exits, with a thread for each connection.
    pub(super) fn start(self, listener: UnixListener) -> io::Result<()> {
        let relay = Arc::new(self);
        let accept_all = move || {
            for stream in listener.incoming() {
                let relay = relay.clone();
                let serve = |stream| std::thread::Builder::new().spawn(move || relay.serve(&stream));
                if let Err(error) = stream.and_then(serve) {
                    tracing::warn!("the control socket cannot accept: {error}");
                    std::thread::sleep(ACCEPT_RETRY_DELAY);
                }
            }
        };
        std::thread::Builder::new().name("control".to_owned()).spawn(accept_all).map(drop)
    }

    fn send_changes(&self) -> CodedResult<()> {
        // Only the first of two callers would wait for the server's last confirmation.
        static SENDING: Mutex<()> = Mutex::new(());
        let _turn = SENDING.try_lock().ok_or_else(|| error!(Busy, "the daemon is still sending its changes"))?;
        Ok(self.fs.upgrade().ok_or_else(nexus_server::exiting)?.send_changes()?)
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        let send = |line: &[u8]| (&mut &*stream).write_all(&[line, b"\n"].concat());
        let refuse = |error: CodedError| send(&encode_reply(Err(error))?);
        if !(Peer { uid: rustix::net::sockopt::socket_peercred(stream)?.uid.as_raw(), token: None }).is_owner() {
            return refuse(denial("the mount belongs to another user"));
        }
        let mut reader =
            BufReader::new(socket::Receiver { stream, deadline: Instant::now() + REQUEST_TIMEOUT, fd: None });
        let Some(line) = socket::read_line(&mut reader, MAX_REQUEST_BYTES)? else { return Ok(()) };
        if line == FAREWELL_REQUEST {
            self.waiting.lock().push(stream.try_clone()?);
            return send(b"");
        }
        if line == INFO_REQUEST {
            let warning = self.fs.upgrade().and_then(|fs| fs.warning());
            return send(&serde_json::to_vec(&(self.info)().map(|info| InfoReply { info, warning }))?);
        }
        if line == SEND_REQUEST {
            return send(&serde_json::to_vec(&self.send_changes())?);
        }
        let parsed = serde_json::from_slice::<Value>(&line).unwrap_or_default();
        // A request of a later release may concern files too.
        let request = known_request(&line);
        if let (Some(Request::Restart { binary, timeout_sec, force }), Some(fd)) = (&request, reader.into_inner().fd) {
            let binary = binary.clone().map(|path| path.0);
            let timeout = Duration::from_secs((*timeout_sec).max(1).into());
            let restart = RestartRequest { binary, timeout, force: *force, requester: fd.into() };
            let sent = self.events.send(Event::Restart(restart)).map_err(|_| nexus_server::exiting());
            return send(&encode_reply(sent.map(|()| Reply::Done))?);
        }
        // A caller that presents a token expects that token's rights, not the mount's.
        if parsed.get("token").is_some_and(Value::is_string) {
            let error = error!(InvalidInput, "a remote mount sends requests with its own token");
            return refuse(error.hint("to use another, give --server too"));
        }
        let handler = self.handler.upgrade().filter(|_| request.as_ref().is_none_or(concerns_files));
        if let Some(Err(error)) = handler.map(|handler| write_back_pages(&handler, None)) {
            return refuse(error.into());
        }
        let Some(endpoint) = self.fs.upgrade().map(|fs| fs.endpoint()) else { return Ok(()) };
        let mut forward = |reply: &[u8]| send(reply).map_or(ControlFlow::Break(()), ControlFlow::Continue);
        nexus_remote::control(&endpoint, line.trim_ascii_end(), REPLY_TIMEOUT, &mut forward)
            .or_else(|error| refuse(error.into()))
    }
}
