//! [`Link`]: keeps a session connected, and lets threads wait for its calls.

use std::collections::VecDeque;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::{Error, RequestContext, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};
use pb::client_message::Body;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::ConnectOptions;
use super::endpoint::{ConnectError, ConnectErrorKind, Dialer, TOO_OLD, most_telling, new_runtime};
use super::state::{Answer, Pending, State};
use crate::Workspace;
use crate::wire::pb;

/// How often a waiting thread checks for cancellation and for its timeout.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a server may take to start a session, which opens all handles again.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time between renewals. Their answers also keep the connection from looking dead.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The first and the longest delay between rounds of attempts to connect.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// The delay after a refusal, which may be lifted.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// How often the token file is read.
const TOKEN_INTERVAL: Duration = Duration::from_secs(1);
/// How long closing waits for the server to end the session.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Link {
    shared: Arc<Shared>,
    runtime: Option<Runtime>,
    timeout: Duration,
    round_trips: AtomicU64,
}

struct Shared {
    state: Mutex<State>,
    /// Signalled after each message, and when the connection ends.
    progress: Condvar,
    new_batch: Notify,
    dialer: Mutex<Arc<Dialer>>,
    /// The dialer with a renewed token that has yet to be tried.
    renewed: Mutex<Option<Arc<Dialer>>>,
    token_changed: Notify,
    /// What each session is asked to show.
    wanted: pb::Hello,
}

/// A connection whose session has started.
struct Connection {
    name: String,
    messages: Streaming<pb::ServerMessage>,
    lease: Duration,
}

impl Link {
    /// Starts to connect. For a new session, it waits for the first attempt.
    pub(super) fn connect(
        dialer: Dialer,
        options: &ConnectOptions,
        state: State,
    ) -> std::result::Result<Link, ConnectError> {
        let mut workspace = pb::Workspace { confinement: options.confinement.clone().into(), ..Default::default() };
        match &options.workspace {
            Some(Workspace::Branch(name)) => workspace.branch = name.clone(),
            Some(Workspace::Snapshot(name)) => workspace.snapshot = name.clone(),
            None => {}
        }
        if options.workspace.is_some() && workspace.branch.is_empty() && workspace.snapshot.is_empty() {
            return Err(ConnectError::new(ConnectErrorKind::Invalid, "the name of the branch or snapshot is empty"));
        }
        let wanted = pb::Hello {
            subdir: Bytes::copy_from_slice(options.subdir.as_os_str().as_bytes()),
            read_only: options.read_only,
            workspace: Some(workspace),
            ..Default::default()
        };
        let is_new = state.session.is_empty();
        let (progress, new_batch, renewed, token_changed) = Default::default();
        let dialer = Mutex::new(Arc::new(dialer));
        let state = Mutex::new(state);
        let shared = Arc::new(Shared { state, progress, new_batch, dialer, renewed, token_changed, wanted });
        let runtime = new_runtime()?;
        let (sender, first) = mpsc::channel();
        runtime.spawn(shared.clone().stay_connected(is_new.then_some(sender)));
        runtime.spawn(shared.clone().send_batches());
        options.token_file.clone().map(|file| runtime.spawn(shared.clone().watch_token(file)));
        let link = Link { shared, runtime: Some(runtime), timeout: options.timeout, round_trips: AtomicU64::new(0) };
        if is_new {
            first.recv().unwrap_or_else(|error| Err(ConnectError::new(ConnectErrorKind::Unreachable, error)))?;
        }
        Ok(link)
    }

    /// The endpoint, with the token that was last accepted.
    pub(super) fn endpoint(&self) -> super::endpoint::Endpoint {
        self.shared.dialer.lock().endpoint.clone()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// How many requests calls have waited for.
    pub(super) fn round_trips(&self) -> u64 {
        self.round_trips.load(Ordering::Relaxed)
    }

    /// Has a batch of writes sent once it is due.
    pub(super) fn schedule_batch(&self) {
        self.shared.new_batch.notify_one();
    }

    /// Waits for a call that goes on if the caller gives up.
    pub(super) fn watch(&self, ctx: &RequestContext, pending: &Pending) -> Result<Result<Answer>> {
        if !pending.completion.is_awaited.swap(true, Ordering::Relaxed) {
            self.round_trips.fetch_add(1, Ordering::Relaxed);
        }
        let start = Instant::now();
        loop {
            if let Some(result) = pending.completion.wait_for(POLL_INTERVAL) {
                return Ok(result);
            }
            let is_cancelled = ctx.is_cancelled();
            let mut state = self.state();
            // An exiting process closes its files one after another, and cannot be interrupted.
            state.check_outage((!state.is_close(pending.sequence)).then_some(start), self.timeout)?;
            // Only the server knows whether a lock was granted first.
            if is_cancelled && !state.cancel(pending.sequence) {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Waits for a call, and abandons it if the caller gives up.
    pub(super) fn wait(&self, ctx: &RequestContext, pending: &Pending) -> Result<Answer> {
        self.watch(ctx, pending).unwrap_or_else(|error| {
            let mut state = self.state();
            pending.completion.wait_for(Duration::ZERO).unwrap_or_else(|| {
                // After EINTR, a program would make the change a second time.
                let unknown = || Error::Unavailable(format!("{error}, so the change may or may not be made"));
                Err(if state.abandon(pending.sequence) { unknown() } else { error.clone() })
            })
        })
    }

    /// Returns the state once more may be written.
    pub(super) fn state_for_writing(&self, ctx: &RequestContext) -> Result<MutexGuard<'_, State>> {
        self.state_when(ctx, |state| !state.writes.is_congested())
    }

    /// Returns the state once replies have made `is_ready` true.
    pub(super) fn state_when(
        &self,
        ctx: &RequestContext,
        is_ready: impl Fn(&State) -> bool,
    ) -> Result<MutexGuard<'_, State>> {
        let start = Instant::now();
        let mut state = self.state();
        while !is_ready(&state) {
            self.await_progress(ctx, &mut state, start)?;
        }
        Ok(state)
    }

    /// Waits a moment for the next message. Fails if a call that began at `start` should give up.
    pub(super) fn await_progress(
        &self,
        ctx: &RequestContext,
        state: &mut MutexGuard<'_, State>,
        start: Instant,
    ) -> Result<()> {
        state.check_outage(Some(start), self.timeout)?;
        let is_idle = self.shared.progress.wait_for(state, POLL_INTERVAL).timed_out();
        if is_idle && MutexGuard::unlocked(state, || ctx.is_cancelled()) { Err(Error::Interrupted) } else { Ok(()) }
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.state().check_outage(None, self.timeout).is_err()
    }

    /// Ends the session, which closes its handles.
    pub(super) fn close(&self) {
        let mut state = self.state();
        if !std::mem::replace(&mut state.is_closed, true) {
            // The end of the session would overtake the opens that the server has yet to log.
            let is_sending = |state: &mut State| state.delegation.is_ahead() && state.outage.is_none();
            self.shared.progress.wait_while_for(&mut state, is_sending, self.timeout);
            if state.delegation.is_ahead() {
                tracing::warn!("the server has not confirmed the last calls, so its log may lack them");
            }
            state.send(Body::Goodbye(pb::Empty {}));
            self.shared.progress.wait_while_for(&mut state, |state| state.outage.is_none(), GOODBYE_TIMEOUT);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Shared {
    /// Reports the first round of attempts to `first`, if there is one, and gives up only if that fails.
    async fn stay_connected(self: Arc<Self>, mut first: Option<mpsc::Sender<std::result::Result<(), ConnectError>>>) {
        let mut backoff = BACKOFF.0;
        // After a restart, that server has the session.
        let last = self.state.lock().server.clone();
        let dialer = self.dialer.lock().clone();
        let mut index = (0..dialer.count()).find(|index| dialer.name(*index) == last).unwrap_or(0);
        while !self.state.lock().is_closed {
            let started = Instant::now();
            let error = match (self.connect_with_newest_token(&mut index).await, first.take()) {
                (Err(error), Some(first)) => return drop(first.send(Err(error))),
                (Err(error), None) => error,
                (Ok(connection), first) => {
                    first.map(|first| first.send(Ok(())));
                    let error = tokio::select! {
                        error = self.receive_all(connection) => error,
                        () = self.token_changed.notified() => {
                            ConnectError::new(ConnectErrorKind::Unreachable, "the token file has a new token")
                        }
                    };
                    backoff = if started.elapsed() > BACKOFF.1 { Duration::ZERO } else { backoff };
                    error
                }
            };
            let delay = if error.kind == ConnectErrorKind::Refused { REFUSAL_BACKOFF } else { backoff };
            self.disconnected(error);
            let _ =
                tokio::time::timeout(delay.mul_f64(0.5 + fastrand::f64() / 2.0), self.token_changed.notified()).await;
            backoff = (backoff * 2).clamp(BACKOFF.0, BACKOFF.1);
        }
    }

    fn disconnected(&self, error: ConnectError) {
        let mut state = self.state.lock();
        if !state.is_closed && state.outage.as_ref().is_none_or(|(_, last)| last.message != error.message) {
            tracing::warn!("{error}; trying again");
        }
        state.disconnected(error);
        self.progress.notify_all();
    }

    /// Reports each new token in `file` to the task that connects.
    async fn watch_token(self: Arc<Self>, file: PathBuf) {
        let mut last = self.dialer.lock().endpoint.clone();
        loop {
            tokio::time::sleep(TOKEN_INTERVAL).await;
            let (endpoint, file) = (last.clone(), file.clone());
            let Ok(Some(renewed)) = tokio::task::spawn_blocking(move || endpoint.renewed_from(&file)).await else {
                continue;
            };
            match Dialer::new(&renewed) {
                Ok(dialer) => {
                    *self.renewed.lock() = Some(Arc::new(dialer));
                    self.token_changed.notify_one();
                }
                Err(error) => tracing::warn!("cannot use the new token: {error}"),
            }
            last = renewed;
        }
    }

    /// Tries a renewed token first. One that the server refuses must not end a mount whose old token still works.
    async fn connect_with_newest_token(&self, index: &mut usize) -> std::result::Result<Connection, ConnectError> {
        let renewed = self.renewed.lock().take();
        if let Some(renewed) = renewed {
            match self.connect_to_any(&renewed, index).await {
                Ok(connection) => {
                    *self.dialer.lock() = renewed;
                    return Ok(connection);
                }
                Err(error) if error.kind == ConnectErrorKind::Unreachable => {
                    self.renewed.lock().get_or_insert(renewed);
                    return Err(error);
                }
                Err(error) => tracing::warn!("cannot use the new token: {error}"),
            }
        }
        let dialer = self.dialer.lock().clone();
        self.connect_to_any(&dialer, index).await
    }

    /// Tries each address once. The last one that worked comes first, because it may still have the session.
    async fn connect_to_any(
        &self,
        dialer: &Dialer,
        index: &mut usize,
    ) -> std::result::Result<Connection, ConnectError> {
        let mut errors = Vec::new();
        for next in (0..dialer.count()).map(|offset| (*index + offset) % dialer.count()).collect::<Vec<_>>() {
            let late = |_| ConnectError::unreachable(&dialer.name(next), "it does not start a session");
            match tokio::time::timeout(WELCOME_TIMEOUT, self.connect(dialer, next)).await.map_err(late).flatten() {
                Ok(connection) => {
                    *index = next;
                    return Ok(connection);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(most_telling(errors))
    }

    async fn connect(&self, dialer: &Dialer, index: usize) -> std::result::Result<Connection, ConnectError> {
        let name = dialer.name(index);
        let mut client = dialer.dial(index).await?;
        let failed = |status| ConnectError::of_status(&name, &status);
        let (sender, outgoing) = tokio::sync::mpsc::unbounded_channel();
        let (sent, hello) = (Instant::now(), self.state.lock().hello(&self.wanted));
        let _ = sender.send(pb::ClientMessage { body: Some(Body::Hello(hello)) });
        let call = client.session(dialer.request(UnboundedReceiverStream::new(outgoing)));
        let mut messages = call.await.map_err(failed)?.into_inner();
        let mut message = messages.message().await.map_err(failed)?.unwrap_or_default();
        let welcome = message.welcome.take().ok_or_else(|| ConnectError::unreachable(&name, "it sent no welcome"))?;
        // A margin for clocks that run at different rates.
        let lease = Duration::from_millis(welcome.lease_ms.into()).mul_f64(0.9);
        let mut state = self.state.lock();
        let opened = welcome.workspace.as_ref().map(|opened| opened.id.clone()).unwrap_or_default();
        let problem = match &state.workspace_id {
            _ if !welcome.knows_workspaces => Some(TOO_OLD),
            Some(id) if *id != opened => Some("would show other files than before: mount again to see them"),
            _ => None,
        };
        if let Some(problem) = problem {
            let _ = sender.send(pb::ClientMessage { body: Some(Body::Goodbye(pb::Empty {})) });
            return Err(ConnectError::new(ConnectErrorKind::Refused, format!("{name} {problem}")));
        }
        if state.outage.is_some() {
            tracing::info!("connected to {name} again");
        }
        state.receive(message);
        state.cache.extend_lease(sent + lease);
        state.connected(name.clone(), &welcome, sender);
        Ok(Connection { name, messages, lease })
    }

    /// Applies messages and renews the lease until the connection ends.
    async fn receive_all(&self, Connection { name, mut messages, lease }: Connection) -> ConnectError {
        let mut renewal = tokio::time::interval((lease / 4).clamp(Duration::from_millis(10), MAX_RENEWAL_INTERVAL));
        renewal.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut renewals, mut count) = (VecDeque::new(), 0);
        loop {
            let message = tokio::select! {
                message = messages.message() => message,
                _ = renewal.tick() => {
                    count += 1;
                    renewals.retain(|(_, sent): &(u64, Instant)| sent.elapsed() < lease);
                    renewals.push_back((count, Instant::now()));
                    self.state.lock().send(Body::Renew(count));
                    continue;
                }
            };
            let mut message = match message {
                Ok(Some(message)) => message,
                Ok(None) => return ConnectError::unreachable(&name, "it has ended the session"),
                Err(status) => return ConnectError::of_status(&name, &status),
            };
            let renewed = renewals.iter().find(|(number, _)| *number == message.renewed).map(|(_, sent)| *sent);
            let starts_timer = message.recall || message.reply.as_ref().is_some_and(|reply| reply.delegation.is_some());
            let mut state = self.state.lock();
            let stop = message.welcome.take();
            state.receive(message);
            if let Some(stop) = stop {
                state.reached_at_stop = stop.reached;
                return ConnectError::unreachable(&name, "the server is stopping");
            }
            if starts_timer || renewed.is_some() && state.delegation.is_wanted() {
                self.new_batch.notify_one();
            }
            renewed.into_iter().for_each(|sent| state.cache.extend_lease(sent + lease));
            self.progress.notify_all();
        }
    }

    async fn send_batches(self: Arc<Self>) {
        loop {
            let next = {
                let mut state = self.state.lock();
                state.send_due_batches().into_iter().chain(state.run_delegation_timers()).min()
            };
            match next {
                Some(due) => drop(tokio::time::timeout_at(due.into(), self.new_batch.notified()).await),
                None => self.new_batch.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use hyper_util::rt::{TokioExecutor, TokioIo};
    use pb::file_system_server::{FileSystem, FileSystemServer};
    use tokio_stream::{Stream, StreamExt};
    use tonic::{Request, Response, Status};
    use tower_service::Service;

    use super::*;
    use crate::{Endpoint, RemoteFs};

    type Replies<T> = std::pin::Pin<Box<dyn Stream<Item = std::result::Result<T, Status>> + Send>>;

    /// Answers the start of a session, and takes every request for one that asks for a delegation.
    #[derive(Clone, Copy)]
    struct OldServer {
        knows_workspaces: bool,
    }

    impl OldServer {
        fn answer(self, message: pb::ClientMessage) -> pb::ServerMessage {
            let mut answer = pb::ServerMessage::default();
            match message.body {
                Some(Body::Hello(_)) => {
                    answer.welcome = Some(pb::Welcome {
                        session: Bytes::from_static(b"secret"),
                        lease_ms: 60_000,
                        slots: 8,
                        knows_workspaces: self.knows_workspaces,
                        ..Default::default()
                    });
                }
                Some(Body::Request(request)) => {
                    let delegation = Some(pb::Delegation { handles: 100, ..Default::default() });
                    answer.reply = Some(pb::Reply { ticket: request.ticket, delegation, ..Default::default() });
                }
                Some(Body::Renew(number)) => answer.renewed = number,
                _ => {}
            }
            answer
        }

        fn connect(self, runtime: &Runtime, options: &ConnectOptions) -> std::result::Result<RemoteFs, ConnectError> {
            let runtime = runtime.handle().clone();
            let open = move || {
                let (ours, theirs) = UnixStream::pair()?;
                theirs.set_nonblocking(true)?;
                runtime.spawn(async move {
                    let stream = TokioIo::new(tokio::net::UnixStream::from_std(theirs).unwrap());
                    let route = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
                        FileSystemServer::new(self).call(request)
                    });
                    hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(stream, route).await
                });
                Ok(ours)
            };
            RemoteFs::connect(&Endpoint::Local(Arc::new(open)), options)
        }
    }

    #[tonic::async_trait]
    impl FileSystem for OldServer {
        type SessionStream = Replies<pb::ServerMessage>;
        type ControlStream = Replies<pb::ControlLine>;

        async fn session(
            &self,
            request: Request<Streaming<pb::ClientMessage>>,
        ) -> std::result::Result<Response<Self::SessionStream>, Status> {
            let server = *self;
            let messages = request.into_inner().take_while(|message| {
                message.as_ref().is_ok_and(|message| !matches!(message.body, Some(Body::Goodbye(_))))
            });
            Ok(Response::new(Box::pin(messages.map(move |message| message.map(|message| server.answer(message))))))
        }

        async fn control(
            &self,
            _: Request<pb::ControlLine>,
        ) -> std::result::Result<Response<Self::ControlStream>, Status> {
            Err(Status::unavailable("this server only has sessions"))
        }
    }

    #[test]
    fn a_server_that_knows_no_workspaces_is_refused_even_for_the_live_files() {
        let runtime = new_runtime().unwrap();
        let refusal =
            OldServer { knows_workspaces: false }.connect(&runtime, &ConnectOptions::default()).err().unwrap();
        assert_eq!(refusal.kind, ConnectErrorKind::Refused);
        assert!(refusal.message.contains("is older than 0.5.0: upgrade it to 0.5.0 first"), "{refusal}");
    }

    #[test]
    fn a_delegation_on_the_terms_of_an_old_server_is_refused() {
        let runtime = new_runtime().unwrap();
        let workspace = Some(Workspace::Branch("task".to_owned()));
        let options = ConnectOptions { workspace, delegate: true, ..ConnectOptions::default() };
        let fs = OldServer { knows_workspaces: true }.connect(&runtime, &options).unwrap();
        let status = fs.delegation().unwrap();
        assert!(!status.is_held);
        assert!(status.refusal.unwrap().starts_with("the server is older than 0.5.0"));
    }
}
