//! [`State`]: the client's side of a session, without any I/O. It has the calls in flight, and applies what the server
//! sends in the order of the stream.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::{Error, FileId, Result};
use parking_lot::{Condvar, Mutex};
use pb::client_message::Body;
use tokio::sync::mpsc::UnboundedSender;

use super::cache::Cache;
use super::delegation::Delegation;
use super::disk_cache::{Content, DiskCache};
use super::endpoint::{ConnectError, ConnectErrorKind};
use super::handles::Handles;
use super::writes::Writes;
use crate::wire::{self, Code, Operation, pb};

/// The most slots that the client uses, whatever the server offers.
const MAX_SLOTS: u32 = 1024;

/// A successful reply.
#[derive(Clone, Default)]
pub(crate) struct Answer {
    pub reply: Arc<pb::Reply>,
    /// The file's generation when the reply arrived, if the server reports its next change.
    pub generation: Option<u64>,
}

/// The result of a call, for any number of waiters.
#[derive(Default)]
pub(crate) struct Completion {
    result: Mutex<Option<Result<Answer>>>,
    done: Condvar,
    /// Whether any call has needed the result.
    pub is_awaited: AtomicBool,
}

impl Completion {
    pub(super) fn wait_for(&self, timeout: Duration) -> Option<Result<Answer>> {
        let mut result = self.result.lock();
        self.done.wait_while_for(&mut result, |result| result.is_none(), timeout);
        result.clone()
    }
}

/// A call that has been submitted.
#[derive(Clone)]
pub(crate) struct Pending {
    pub sequence: u64,
    pub completion: Arc<Completion>,
}

/// Who learns the result of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// A thread that waits.
    Caller(u64),
    /// The next close or fsync of the file, since the call was reported as done.
    File,
    /// Nobody. What the call opens or locks is given back, unless it was predicted.
    Nobody,
}

struct Call {
    /// It has a ticket once it has been sent.
    request: pb::Request,
    audience: Audience,
    completion: Arc<Completion>,
    is_cancelled: bool,
    /// That of the delegation when it was submitted.
    epoch: u64,
}

#[derive(Default)]
pub(crate) struct State {
    pub cache: Cache,
    pub handles: Handles,
    pub writes: Writes,
    pub delegation: Delegation,
    pub disk_cache: Option<Arc<DiskCache>>,
    /// What the server has opened in place of the live files.
    pub workspace: Option<pb::OpenedWorkspace>,
    /// The id of that, or an empty one for the live files. No later session may show anything else.
    pub workspace_id: Option<Bytes>,
    /// What the server wants the user to know.
    pub warning: Option<String>,
    pub server: String,
    pub principal: String,
    /// Since when, and why, there is no connection.
    pub outage: Option<(Instant, ConnectError)>,
    pub connections: u64,
    pub is_closed: bool,
    /// The error of the first change that has failed after it was reported as done.
    pub lost_change: Option<Error>,
    /// The number of calls so far.
    pub sequence: u64,

    sender: Option<UnboundedSender<pb::ClientMessage>>,
    calls: BTreeMap<u64, Call>,
    unsent: VecDeque<u64>,
    free_slots: Vec<u32>,
    pub session: Bytes,
    /// The last request in each slot that the session has run, if its server has said so as it stopped.
    pub reached_at_stop: Vec<u64>,
    pub storage_epoch: Bytes,
    pub zones: HashMap<u32, Bytes>,
}

impl State {
    pub(super) fn send(&self, body: Body) {
        // If the connection has just broken, the call is sent again on the next.
        if let Some(sender) = &self.sender {
            let _ = sender.send(pb::ClientMessage { body: Some(body) });
        }
    }

    /// Queues a call. Calls are sent in this order.
    pub(super) fn submit(&mut self, request: pb::Request, audience: Audience) -> Pending {
        self.send_predicted_batch();
        if self.publishes(&request) {
            self.writes.dirty_files().into_iter().for_each(|file| drop(self.send_batch(file)));
        }
        self.count_for_delegation(&request);
        self.sequence += 1;
        let pending = Pending { sequence: self.sequence, completion: Arc::default() };
        let epoch = self.delegation.epoch;
        let call = Call { request, audience, completion: pending.completion.clone(), is_cancelled: false, epoch };
        self.calls.insert(self.sequence, call);
        self.unsent.push_back(self.sequence);
        self.pump();
        pending
    }

    /// Whether a request lets others go on, who must then find all that was written before, to any file.
    fn publishes(&self, request: &pb::Request) -> bool {
        match &request.operation {
            Some(Operation::Lock(_) | Operation::Unlock(_) | Operation::Rename(_)) => true,
            Some(Operation::Flush(_) | Operation::Release(_)) => self.handles.has_locks(FileId(request.file)),
            Some(Operation::Fsync(_)) => request.handle == 0,
            Some(Operation::Describe(_)) => true,
            _ => false,
        }
    }

    /// Whether a call must not be sent until earlier ones are done, for which nobody waits.
    fn must_wait(&self, sequence: u64) -> bool {
        let Some(Call { request, .. }) = self.calls.get(&sequence).filter(|call| self.publishes(&call.request)) else {
            return false;
        };
        let is_lock = matches!(request.operation, Some(Operation::Lock(_)));
        // The server keeps the order of all such a client's requests, except those that wait for a lock.
        if self.delegation.is_wanted() {
            let waits = |request: &pb::Request| matches!(request.operation, Some(Operation::Lock(lock)) if lock.wait);
            return waits(request) && self.calls.range(..sequence).any(|(_, earlier)| !waits(&earlier.request));
        }
        self.calls.range(..sequence).any(|(_, earlier)| match (earlier.audience, &earlier.request.operation) {
            // The server keeps the order within a file.
            (Audience::File, _) => earlier.request.file != request.file || !request.ordered || is_lock,
            (Audience::Nobody, Some(Operation::Unlock(_) | Operation::Flush(_) | Operation::Release(_))) => {
                is_lock && earlier.request.file == request.file
            }
            _ => false,
        })
    }

    fn pump(&mut self) {
        while self.sender.is_some()
            && let Some(slot) = self.free_slots.last().copied()
            && let Some(sequence) = self.unsent.front().copied().filter(|sequence| !self.must_wait(*sequence))
        {
            self.unsent.pop_front();
            let Some(call) = self.calls.get_mut(&sequence) else { continue };
            let is_release = matches!(call.request.operation, Some(Operation::Release(_)));
            let is_change = call.request.operation.as_ref().is_some_and(wire::is_change);
            let allowed = if is_change { self.delegation.check() } else { Ok(()) };
            match allowed.and(self.handles.check(call.request.handle)) {
                // The server may have opened it again, but a lost lock must stop its writes.
                Err(error) if error != Error::BadHandle && !is_release => self.complete(sequence, Err(error), false),
                _ => {
                    self.free_slots.pop();
                    let is_close = is_release || matches!(call.request.operation, Some(Operation::Flush(_)));
                    call.request.was_killed |= is_close && self.handles.is_interrupted(call.request.handle);
                    call.request.ticket = Some(pb::Ticket { slot, sequence });
                    let request = call.request.clone();
                    self.send(Body::Request(request));
                }
            }
        }
    }

    /// Records that nobody waits for a call any more. One that has not been sent never will be, unless it unlocks.
    /// Returns whether it is a change that may still take effect.
    pub(super) fn abandon(&mut self, sequence: u64) -> bool {
        self.cancel(sequence);
        let Some(call) = self.calls.get_mut(&sequence) else { return false };
        call.audience = Audience::Nobody;
        let unlocks = matches!(call.request.operation, Some(Operation::Flush(_) | Operation::Unlock(_)));
        if call.request.ticket.is_some() || unlocks {
            return call.request.operation.as_ref().is_some_and(wire::is_change);
        }
        self.complete(sequence, Err(Error::Interrupted), false);
        self.pump();
        false
    }

    /// Whether the owner of `lock` holds or wants any lock on the file.
    fn is_locking(&self, file: u64, lock: &pb::Lock) -> bool {
        let is_same = |call: &Call| match &call.request.operation {
            Some(Operation::Lock(other)) => {
                (call.request.file, other.owner, other.flock) == (file, lock.owner, lock.flock)
            }
            _ => false,
        };
        self.handles.is_locked_by(FileId(file), &wire::lock_from_wire(lock).owner) || self.calls.values().any(is_same)
    }

    /// Asks the server to stop waiting for a lock. Returns whether it can answer.
    pub(super) fn cancel(&mut self, sequence: u64) -> bool {
        let call =
            self.calls.get_mut(&sequence).filter(|call| matches!(call.request.operation, Some(Operation::Lock(_))));
        let Some((ticket, call)) = call.and_then(|call| Some((call.request.ticket?, call))) else { return false };
        if !std::mem::replace(&mut call.is_cancelled, true) {
            self.send(Body::Cancel(ticket));
        }
        self.sender.is_some()
    }

    /// `is_granted` means that the reply came with a grant on the call's file.
    fn complete(&mut self, sequence: u64, result: Result<pb::Reply>, is_granted: bool) {
        let Some(Call { request, audience, completion, epoch, .. }) = self.calls.remove(&sequence) else { return };
        let file = FileId(request.file);
        // Unlocking the range would also take away what the owner has been told that it holds.
        let is_locking = matches!(&request.operation, Some(Operation::Lock(lock)) if self.is_locking(file.0, lock));
        let is_heard = audience != Audience::Nobody;
        let result = result.and_then(|reply| self.handles.succeeded(&request, &reply, is_heard).map(|()| reply));
        let undo =
            |operation| pb::Request { ticket: None, resolved_at: None, operation: Some(operation), ..request.clone() };
        match (audience, &result, &request.operation) {
            _ if request.prediction.is_some() => {}
            (.., Some(Operation::Release(_))) => {
                self.handles.remove(request.handle);
                self.forget_if_removed(file);
            }
            (Audience::File, Err(error), _) => {
                tracing::warn!("a change of inode {} has failed after its call returned: {error}", file.0);
                self.handles.write_failed(file, error);
                self.lost_change.get_or_insert_with(|| error.clone());
            }
            (Audience::Nobody, Ok(_), Some(Operation::Lock(lock))) if !is_locking => {
                self.submit(undo(Operation::Unlock(*lock)), Audience::Nobody);
            }
            (
                Audience::Nobody,
                Ok(_),
                Some(Operation::Open(_) | Operation::Create(_) | Operation::Tmpfile(_) | Operation::Opendir(_)),
            ) => drop(self.submit(undo(Operation::Release(pb::Empty {})), Audience::Nobody)),
            _ => {}
        }
        if audience == Audience::File {
            self.writes.completed(&request, sequence);
        }
        self.complete_for_delegation(&request, epoch, &result);
        let generation = is_granted.then(|| self.handles.generation(file));
        *completion.result.lock() = Some(result.map(|reply| Answer { reply: Arc::new(reply), generation }));
        completion.done.notify_all();
    }

    /// Applies a message of the server.
    pub(super) fn receive(&mut self, message: pb::ServerMessage) {
        let zones = message.zones.iter().filter(|zone| zone.index <= u16::MAX.into() && zone.id.len() == 16);
        self.zones.extend(zones.map(|zone| (zone.index, Bytes::copy_from_slice(&zone.id))));
        self.cache.revoke(&message);
        if message.revoke_all {
            self.handles.all_changed();
        }
        message.changed.iter().for_each(|file| self.handles.changed(FileId(*file)));
        if !self.delegation.is_ahead() {
            message.grants.iter().for_each(|grant| self.cache.grant(grant));
        }
        if let Some(text) = &message.warning {
            let text = nexus_kernel::util::text::printable(text).to_string();
            if !text.is_empty() && self.warning.as_ref() != Some(&text) {
                tracing::warn!("{text}");
            }
            self.warning = (!text.is_empty()).then_some(text);
        }
        self.obey(&message);
        let Some((ticket, reply)) = message.reply.and_then(|reply| Some((reply.ticket?, reply))) else { return };
        let Some(call) = self.calls.get(&ticket.sequence).filter(|call| call.request.ticket == Some(ticket)) else {
            return;
        };
        let is_path_stale = reply.error.as_ref().is_some_and(|error| error.code() == Code::StalePath);
        // What that means for a lookup depends on its caller.
        let is_left_to_caller = is_path_stale && matches!(call.request.operation, Some(Operation::Lookup(_)));
        if let (Audience::Caller(thread), true) = (call.audience, is_path_stale && !is_left_to_caller) {
            self.cache.refused(thread);
        }
        let error = reply.error.as_ref().filter(|_| !is_left_to_caller).map(wire::error_from_wire);
        let is_granted =
            message.grants.iter().any(|grant| grant.attr.is_some_and(|attr| attr.file == call.request.file));
        self.keep_on_disk(&call.request, &reply);
        if self.delegation.is_wanted() {
            let request = call.request.clone();
            self.follow_in_tree(&request, &reply, &message.grants);
        }
        self.free_slots.push(ticket.slot);
        self.complete(ticket.sequence, error.map_or(Ok(reply), Err), is_granted);
        self.pump();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }

    /// The attributes of a file as they are now, if the client can tell.
    pub(super) fn attr(&self, file: FileId) -> Option<Attr> {
        self.delegated_attr(file).or_else(|| self.cache.attr(file))
    }

    /// Names a file's content in the disk cache, if the client would learn of a change.
    pub(super) fn current_content(&self, file: FileId) -> Option<Content> {
        let attr = self.delegated_attr(file).or_else(|| self.cache.watched_attr(file));
        self.content(&attr.filter(|_| !self.writes.is_dirty(file))?)
    }

    fn content(&self, attr: &Attr) -> Option<Content> {
        let zone = self.zones.get(&attr.node.zone().0.into())?;
        // All branches share the blocks of the files that they have not changed.
        let is_unchanged = |workspace: &&pb::OpenedWorkspace| {
            workspace.id == zone && wire::time_from_wire(workspace.forked).is_ok_and(|time| attr.inode.ctime < time)
        };
        let zone = self.workspace.as_ref().filter(is_unchanged).map_or(zone, |workspace| &workspace.origin);
        Some(self.disk_cache.as_ref()?.content(zone, attr.node.ino().0, &attr.inode))
    }

    fn keep_on_disk(&self, request: &pb::Request, reply: &pb::Reply) {
        let Some(cache) = &self.disk_cache else { return };
        let offset = if let Some(Operation::Read(range)) = &request.operation { range.offset } else { 0 };
        let attr = wire::attr_from_wire(reply.content_of.as_ref()).ok();
        if let Some(content) = attr.and_then(|attr| self.content(&attr)) {
            cache.insert(&content, offset, &reply.data);
        }
        for whole in &reply.prefetched {
            if let Some(content) = wire::attr_from_wire(whole.attr.as_ref()).ok().and_then(|attr| self.content(&attr)) {
                cache.insert(&content, 0, &whole.data);
            }
        }
    }

    /// The first message of a connection. `wanted` has what the options say.
    pub(super) fn hello(&self, wanted: &pb::Hello) -> pb::Hello {
        let workspace = pb::Workspace {
            id: self.workspace_id.clone().unwrap_or_default(),
            client: self.delegation.client.clone(),
            ..wanted.workspace.clone().unwrap_or_default()
        };
        pb::Hello {
            session: self.session.clone(),
            zones: self.zones.iter().map(|(index, id)| pb::Zone { index: *index, id: id.clone() }).collect(),
            handles: self.handles.to_reopen(),
            moves: self.cache.moves(),
            workspace: Some(workspace),
            ..wanted.clone()
        }
    }

    /// Goes on with the calls in flight on a new connection.
    pub(super) fn connected(
        &mut self,
        server: String,
        welcome: &pb::Welcome,
        sender: UnboundedSender<pb::ClientMessage>,
    ) {
        let sent: Vec<_> = self.calls.values().filter_map(|call| call.request.ticket).collect();
        let is_resumed = self.session == welcome.session;
        if !is_resumed {
            let is_same_storage = self.storage_epoch == welcome.storage_epoch;
            self.handles.session_lost(&welcome.lost_handles, is_same_storage);
            let has_unconfirmed = self.calls.values().any(|call| is_predicted_change(&call.request));
            if !is_same_storage && self.delegation.has_reservation() || welcome.applied.is_none() && has_unconfirmed {
                self.lose_changes(Error::Io("the server has lost track of the changes in progress".to_owned()));
            }
            sent.iter().rev().for_each(|ticket| self.restart(*ticket, welcome));
            self.reached_at_stop.clear();
        }
        if welcome.applied.is_some() {
            self.delegation.finish_again();
        }
        if !is_resumed || self.connections == 0 {
            self.free_slots = (0..welcome.slots.min(MAX_SLOTS)).rev().collect();
        }
        self.workspace = welcome.workspace.clone();
        self.workspace_id = Some(welcome.workspace.as_ref().map(|opened| opened.id.clone()).unwrap_or_default());
        (self.session, self.storage_epoch) = (welcome.session.to_vec().into(), welcome.storage_epoch.to_vec().into());
        (self.server, self.principal) = (server, welcome.principal.clone());
        (self.sender, self.outage, self.connections) = (Some(sender), None, self.connections + 1);
        for (ticket, call) in
            sent.iter().filter(|_| is_resumed).filter_map(|at| Some((*at, self.calls.get(&at.sequence)?)))
        {
            self.send(Body::Request(call.request.clone()));
            if call.is_cancelled {
                self.send(Body::Cancel(ticket));
            }
        }
        self.pump();
    }

    /// Decides about a call whose session has ended before it was answered.
    fn restart(&mut self, ticket: pb::Ticket, welcome: &pb::Welcome) {
        let sequence = ticket.sequence;
        let Some(call) = self.calls.get_mut(&sequence) else { return };
        let reached = if welcome.reached.is_empty() { &self.reached_at_stop } else { &welcome.reached };
        let had_no_effect = reached.get(ticket.slot as usize).is_some_and(|last| *last < sequence);
        // A write at an offset can be made twice.
        let is_repeatable = matches!(&call.request.operation, Some(Operation::Write(write)) if write.offset.is_some());
        let is_wanted = call.audience != Audience::Nobody;
        let has_run = welcome.applied.is_some_and(|applied| sequence <= applied);
        // The last session had opened the handle, and its file has been removed since.
        if has_run && welcome.lost_handles.contains(&call.request.handle) {
            self.handles.lose(call.request.handle, &Error::Stale);
        }
        if is_predicted_change(&call.request) && has_run {
            self.complete(sequence, Ok(pb::Reply::default()), false);
        } else if call.request.operation.as_ref().is_some_and(wire::is_change)
            && call.request.prediction.is_none()
            && !(is_wanted && (had_no_effect || is_repeatable))
        {
            let unknown = "the session ended before the server answered, so the change may or may not have been made";
            self.complete(sequence, Err(Error::Unavailable(unknown.to_owned())), false);
        } else if call.is_cancelled {
            self.complete(sequence, Err(Error::Interrupted), false);
        } else {
            call.request.ticket = None;
            self.unsent.push_front(sequence);
        }
    }

    pub(super) fn disconnected(&mut self, error: ConnectError) {
        self.sender = None;
        self.outage = Some((self.outage.take().map_or_else(Instant::now, |(since, _)| since), error));
        self.cache.end_lease();
        self.handles.all_changed();
        self.end_delegation();
    }

    /// Whether a call closes a descriptor.
    pub(super) fn is_close(&self, sequence: u64) -> bool {
        self.calls.get(&sequence).is_some_and(|call| matches!(call.request.operation, Some(Operation::Flush(_))))
    }

    /// Fails if a call that began at `start` should stop waiting for a connection. Without a start, the timeout counts
    /// from the beginning of the outage.
    pub(super) fn check_outage(&self, start: Option<Instant>, timeout: Duration) -> Result<()> {
        match &self.outage {
            _ if self.is_closed => Err(Error::Unavailable("the connection to the server is closed".to_owned())),
            Some((_, error)) if error.kind == ConnectErrorKind::Refused => Err(Error::AccessDenied),
            Some((since, error)) if start.unwrap_or(*since).max(*since).elapsed() >= timeout => {
                Err(Error::Unavailable(error.to_string()))
            }
            _ => Ok(()),
        }
    }
}

fn is_predicted_change(request: &pb::Request) -> bool {
    request.prediction.is_some() && request.operation.as_ref().is_some_and(wire::is_change)
}
