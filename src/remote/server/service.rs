//! The two calls of the gRPC service.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use pb::client_message::Body;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::connection::{Connection, blocking, status_of};
use super::files::{Files, Scope};
use super::session::{ClientSession, SLOTS, restarting};
use super::{Login, Shared, random};
use crate::wire::{self, pb};

#[tonic::async_trait]
impl pb::file_system_server::FileSystem for Connection {
    type SessionStream = Outgoing;
    type ControlStream = ReceiverStream<Result<pb::ControlLine, Status>>;

    async fn session(&self, request: Request<Streaming<pb::ClientMessage>>) -> Result<Response<Outgoing>, Status> {
        let (headers, _, mut incoming) = request.into_parts();
        let started = async {
            let login = self.admit(&headers).await?;
            let Some(Body::Hello(hello)) = incoming.message().await?.and_then(|message| message.body) else {
                return Err(Status::invalid_argument("a session begins with Hello"));
            };
            let (server, address) = (self.server.clone(), self.address.clone());
            let activity = self.activity.clone();
            blocking(move || start(&server, login, &address, &hello)).await.map(|started| (started, activity))
        };
        let ((session, connection), _activity) = started.await.inspect_err(|_| self.server.count_refusal())?;
        let reader = tokio::spawn(read_all(self.server.clone(), session.clone(), connection, incoming)).abort_handle();
        Ok(Response::new(Outgoing { session, connection, reader, _activity }))
    }

    async fn control(&self, request: Request<pb::ControlLine>) -> Result<Response<Self::ControlStream>, Status> {
        let login = self.admit(request.metadata()).await.inspect_err(|_| self.server.count_refusal())?;
        // A command goes on after its connection has closed.
        let (commands, principal) = (&self.server.commands, login.principal());
        let refusal = || Status::resource_exhausted(commands.explain(principal, "commands"));
        let quota = commands.take(principal).ok_or_else(refusal)?;
        let warning = login.warning();
        let ((sender, receiver), activity) = (mpsc::channel(1), self.activity.clone());
        tokio::task::spawn_blocking(move || {
            let mut send = |line: &[u8]| {
                let line = pb::ControlLine { json: Bytes::copy_from_slice(line) };
                sender.blocking_send(Ok(line)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
            };
            if let Err(error) = login.control(&request.get_ref().json, &mut send) {
                let _ = sender.blocking_send(Err(Status::internal(error.to_string())));
            }
            // Until the client has taken the last line.
            drop(nexus_kernel::block_on(sender.reserve()));
            drop((quota, activity));
        });
        let mut response = Response::new(ReceiverStream::new(receiver));
        if let Some(value) = warning.and_then(|warning| warning.parse().ok()) {
            response.metadata_mut().insert(wire::WARNING_HEADER, value);
        }
        Ok(response)
    }
}

/// Resumes the session that `hello` names, or starts a new one. Returns it with the number of its connection.
pub(super) fn start(
    server: &Shared,
    login: Arc<dyn Login>,
    address: &str,
    hello: &pb::Hello,
) -> Result<(Arc<ClientSession>, u64), Status> {
    if server.is_paused.load(Ordering::SeqCst) {
        return Err(restarting());
    }
    if server.is_stopping.load(Ordering::SeqCst) {
        return Err(Status::unavailable("the server is stopping"));
    }
    let connection = server.next_connection.fetch_add(1, Ordering::Relaxed);
    let welcome = |secret: &[u8], files: &Files, lost_handles| pb::Welcome {
        session: Bytes::copy_from_slice(secret),
        lease_ms: server.limits.lease.as_millis().min(u32::MAX.into()) as u32,
        principal: login.principal().to_owned(),
        storage_epoch: storage_epoch(server, files),
        lost_handles,
        slots: SLOTS as u32,
        reached: Vec::new(),
        knows_workspaces: true,
        workspace: describe_fork(files),
        applied: files.delegation.as_ref().and_then(|delegation| delegation.host().applied()),
    };
    let old = server.sessions.lock().get(&*hello.session).cloned();
    let is_same_client = |old: Arc<dyn Login>| old.principal() == login.principal() && old.branch() == login.branch();
    if let Some(session) = old.filter(|session| is_same_client(session.login()))
        && let Some(files) = session.files()
        && session.connect(connection, (&login, address), welcome(&hello.session, &files, Vec::new()))
    {
        return Ok((session, connection));
    }
    let refusal = || Status::resource_exhausted(server.session_quota.explain(login.principal(), "sessions"));
    let quota = server.session_quota.take(login.principal());
    let quota = quota.or_else(|| server.evict_session(login.principal())).ok_or_else(refusal)?;
    let scope = Scope::of(hello);
    let export = scope.open(&*login).map_err(status_of)?;
    let expected = hello.workspace.as_ref().map(|workspace| &workspace.id).filter(|id| !id.is_empty());
    if expected.is_some_and(|id| export.fork.as_ref().is_none_or(|fork| fork.id != **id)) {
        return Err(Status::permission_denied("the client's branch or snapshot has been replaced by another"));
    }
    let unavailable = |error: &dyn std::fmt::Display| Status::unavailable(error.to_string());
    let files =
        Files::new(export, scope, server.run, hello, server.limits.handles).map_err(|error| unavailable(&error))?;
    if files.is_empty_substitute(hello) {
        let principal = login.principal();
        return Err(unavailable(&format!(
            "it serves another volume, in which {principal} may see nothing: a grant holds on all servers only if it is in a zone"
        )));
    }
    let lost = hello.handles.iter().filter(|old| files.reopen(old).is_err()).map(|old| old.handle).collect();
    let files = files.observed(&*login);
    let secret = random().map_err(|error| unavailable(&error))?;
    let reached =
        server.ended.lock().iter().find(|ended| ended.secret == hello.session).map(|ended| ended.reached.clone());
    let welcome = pb::Welcome { reached: reached.unwrap_or_default(), ..welcome(&secret, &files, lost) };
    let session = Arc::new(ClientSession::new(login.clone(), files, quota));
    session.connect(connection, (&login, address), welcome);
    let mut sessions = server.sessions.lock();
    if server.is_stopping.load(Ordering::SeqCst) {
        return Err(unavailable(&"the server is stopping"));
    }
    sessions.insert(secret.to_vec(), session.clone());
    Ok((session, connection))
}

fn describe_fork(files: &Files) -> Option<pb::OpenedWorkspace> {
    let fork = files.fork.as_ref()?;
    let origin = files.export.volume.router().zone(files.export.root.zone()).map(|zone| zone.info().id);
    Some(pb::OpenedWorkspace {
        id: Bytes::copy_from_slice(&fork.id),
        description: fork.description.clone(),
        origin: Bytes::copy_from_slice(&origin.unwrap_or(fork.id)),
        forked: wire::time_to_wire(fork.forked),
    })
}

/// Writes that were not synced survive the server's process, because they are in the page cache of its machine.
fn storage_epoch(server: &Shared, files: &Files) -> Bytes {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| server.run.to_vec());
    let volume = files.export.volume.router().zones().first().map(|(_, root)| root.info().id).unwrap_or_default();
    Bytes::copy_from_slice(ring::digest::digest(&ring::digest::SHA256, &[&volume, &boot[..]].concat()).as_ref())
}

async fn read_all(
    server: Arc<Shared>,
    session: Arc<ClientSession>,
    connection: u64,
    mut incoming: Streaming<pb::ClientMessage>,
) {
    let status = loop {
        let handled = match incoming.message().await {
            Ok(Some(message)) => handle(&server, &session, message).await,
            Ok(None) => Err(Status::aborted("the client has closed the stream")),
            Err(status) => Err(status),
        };
        if let Err(status) = handled {
            break status;
        }
    };
    disconnect(&session, connection, status);
}

fn disconnect(session: &ClientSession, connection: u64, status: Status) {
    let mut outbox = session.outbox.lock();
    if outbox.connection() == connection {
        outbox.disconnect(status);
    }
}

/// Handles a message after Hello. An error ends the connection.
pub(super) async fn handle(
    server: &Arc<Shared>,
    session: &Arc<ClientSession>,
    message: pb::ClientMessage,
) -> Result<(), Status> {
    match message.body {
        Some(Body::Request(request)) => session.submit(server, request).await?,
        Some(Body::Renew(number)) => {
            session.renew();
            session.outbox.lock().amend(|message| message.renewed = number);
        }
        Some(Body::Cancel(ticket)) => session.cancel(ticket),
        Some(Body::Goodbye(_)) => {
            let (server, session) = (server.clone(), session.clone());
            tokio::task::spawn_blocking(move || {
                server.remove(&session);
                session.end_after_goodbye();
            });
        }
        Some(Body::Hello(_)) => return Err(Status::invalid_argument("a session has one Hello")),
        // From a later version.
        None => {}
    }
    Ok(())
}

/// The messages of a session for one connection. The session outlives it until its lease ends.
pub(crate) struct Outgoing {
    session: Arc<ClientSession>,
    connection: u64,
    reader: AbortHandle,
    _activity: Arc<()>,
}

impl Stream for Outgoing {
    type Item = Result<pb::ServerMessage, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.session.outbox.lock().poll(self.connection, cx)
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.reader.abort();
        disconnect(&self.session, self.connection, Status::aborted("the connection has closed"));
    }
}
