//! [`Outbox`]: what a session has granted, and the messages that wait for its connection.
//!
//! Grants and revocations are queued under one lock, so the client receives them in an order that is safe to apply. No
//! change ever waits for a client: a grant is revoked once, so the revocations of a client that does not read are bounded.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nexus_kernel::FileId;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use crate::wire::{MAX_GRANTED_FILES, pb};

/// The number of slots that record when a file last changed. Files share slots.
const SLOTS: usize = 1024;
/// How many moves of files are remembered. A path that is older than all of them is refused.
const MAX_MOVES: usize = 256;
/// The most replies that wait for a later one. The client's other slots keep the session busy meanwhile.
const MAX_DEFERRED: usize = 32;
/// How long a removed file is kept for a client that has just looked it up.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// A position in the sequence of changes.
#[derive(Clone, Copy)]
pub(crate) struct Since(u64);

/// What the client may cache, if it is still true.
pub(crate) struct Offer {
    pub file: FileId,
    /// The directory of the name in `grant`.
    pub dir: FileId,
    pub grant: pb::Grant,
    /// From before the attributes were read.
    pub since: Since,
    /// Whether a path can continue through the file.
    pub leads_on: bool,
}

/// A file that the client knows.
#[derive(Default)]
struct Held {
    wire_id: u64,
    /// Those of the file system that the session has taken.
    references: u64,
    has_attr: bool,
    has_name: bool,
    leads_on: bool,
    is_removed: bool,
}

pub(crate) struct Outbox {
    /// The number of the connection that takes the messages, or 0.
    connection: u64,
    queue: VecDeque<(pb::ServerMessage, Option<OwnedSemaphorePermit>)>,
    /// Revocations that go out with the next message.
    next: Option<pb::ServerMessage>,
    /// Why the last connection was ended, until it has been told.
    ending: Option<(u64, Status)>,
    waker: Option<Waker>,

    held: HashMap<FileId, Held>,
    /// The granted names, by their hashes. Under concurrent renames, a change cannot tell which file it has replaced.
    names: HashMap<u64, FileId>,
    name_key: RandomState,
    /// Files that may have lost their last name, oldest first.
    removed: VecDeque<(Instant, FileId)>,
    clock: u64,
    /// By slot, the last change of a file's attributes and of its names.
    changes: Vec<(u64, u64)>,
    /// The last change that may have affected every file.
    all_changed: u64,

    moves: u64,
    /// The last move after which any path may lead elsewhere.
    last_path_move: u64,
    /// The moves of other files.
    file_moves: VecDeque<(u64, FileId)>,
}

impl Outbox {
    /// `moves` is the client's count from its last session.
    pub(super) fn new(moves: u64) -> Outbox {
        Outbox {
            connection: 0,
            queue: VecDeque::new(),
            next: None,
            ending: None,
            waker: None,
            held: HashMap::new(),
            names: HashMap::new(),
            name_key: RandomState::new(),
            removed: VecDeque::new(),
            clock: 0,
            changes: vec![(0, 0); SLOTS],
            all_changed: 0,
            moves: moves.min(u64::MAX / 2),
            last_path_move: 0,
            file_moves: VecDeque::new(),
        }
    }

    /// The number of moves that the client has been told of.
    pub(super) fn moves(&self) -> u64 {
        self.moves
    }

    /// The files that the client knows, with the references that the session has taken.
    pub(super) fn references(&self) -> Vec<(FileId, u64)> {
        self.held.iter().map(|(file, held)| (*file, held.references)).collect()
    }

    pub(super) fn connection(&self) -> u64 {
        self.connection
    }

    /// Whether replies wait for the connection to take them.
    pub(super) fn has_replies(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Starts over on a new connection. The client may have missed revocations.
    pub(super) fn connect(&mut self, connection: u64, welcome: pb::ServerMessage) {
        self.disconnect(Status::aborted("the session was resumed on another connection"));
        (self.connection, self.next) = (connection, Some(welcome));
        self.revoke_all();
    }

    pub(super) fn disconnect(&mut self, status: Status) {
        self.ending = Some((std::mem::take(&mut self.connection), status));
        (self.queue, self.next) = (VecDeque::new(), None);
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Returns the next message for `connection`.
    pub(super) fn poll(
        &mut self,
        connection: u64,
        cx: &Context<'_>,
    ) -> Poll<Option<Result<pb::ServerMessage, Status>>> {
        if connection != self.connection {
            return Poll::Ready(self.ending.take_if(|(of, _)| *of == connection).map(|(_, status)| Err(status)));
        }
        let message = self.queue.pop_front().map(|(message, _)| message).or_else(|| self.take_next());
        if message.is_none() {
            self.waker = Some(cx.waker().clone());
        }
        message.map_or(Poll::Pending, |message| Poll::Ready(Some(Ok(message))))
    }

    fn take_next(&mut self) -> Option<pb::ServerMessage> {
        self.next.take().map(|message| pb::ServerMessage { moves: self.moves, ..message })
    }

    /// Adds to the next message, and has that sent.
    pub(super) fn amend(&mut self, change: impl FnOnce(&mut pb::ServerMessage)) {
        if self.connection != 0 {
            change(self.next.get_or_insert_default());
            self.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Queues a reply, with those of `offers` that no change has overtaken. `named_since` is from before their names were
    /// read. The permit is returned when the connection takes the message.
    pub(super) fn reply(
        &mut self,
        reply: pb::Reply,
        (offers, named_since): (Vec<Offer>, Since),
        permit: Option<OwnedSemaphorePermit>,
    ) {
        if self.names.len() >= 2 * MAX_GRANTED_FILES {
            self.revoke_all();
        }
        let grants = offers.into_iter().filter_map(|offer| self.grant(offer, named_since)).collect();
        self.amend(|message| (message.reply, message.grants) = (Some(reply), grants));
        if let Some(message) = self.take_next() {
            self.queue.push_back((message, permit));
        }
    }

    /// Calls `queue`, whose message may wait for the next one, which must come soon. Sending a small reply by itself costs
    /// nearly as much as running its request.
    pub(super) fn defer(&mut self, queue: impl FnOnce(&mut Outbox)) {
        if self.queue.len() >= MAX_DEFERRED {
            return queue(self);
        }
        let waker = self.waker.take();
        queue(self);
        self.waker = waker;
    }

    fn grant(
        &mut self,
        Offer { file, dir, mut grant, since, leads_on }: Offer,
        named_since: Since,
    ) -> Option<pb::Grant> {
        let name = self.name_key.hash_one((dir, &*grant.name));
        if self.slot(file).1.max(self.slot(FileId(name)).1).max(self.all_changed) > named_since.0 {
            grant.name.clear();
            self.note_removal(file);
        }
        let is_current = !self.has_changed(file, since);
        let held = self.held.get_mut(&file).filter(|_| is_current)?;
        (held.has_attr, held.leads_on) = (true, leads_on);
        if !grant.name.is_empty() {
            held.has_name = true;
            self.names.insert(name, file);
        }
        Some(grant)
    }

    pub(super) fn now(&self) -> Since {
        Since(self.clock)
    }

    fn has_changed(&self, file: FileId, since: Since) -> bool {
        self.slot(file).0.max(self.all_changed) > since.0
    }

    fn slot(&self, file: FileId) -> (u64, u64) {
        self.changes.get(file.0 as usize % SLOTS).copied().unwrap_or_default()
    }

    fn note(&mut self, file: FileId, is_name: bool) {
        self.clock += 1;
        if let Some(slot) = self.changes.get_mut(file.0 as usize % SLOTS) {
            *slot = (self.clock, if is_name { self.clock } else { slot.1 });
        }
    }

    /// Records that the client knows a file, and that the session has taken `references` more to it.
    pub(super) fn hold(&mut self, file: FileId, wire_id: u64, references: u64) {
        self.held.entry(file).or_insert_with(|| Held { wire_id, ..Held::default() }).references += references;
    }

    pub(super) fn holds(&self, file: FileId) -> bool {
        self.held.contains_key(&file)
    }

    /// Has the next change of a file reported, because the client is about to cache its content.
    pub(super) fn watch(&mut self, file: FileId) {
        self.held.entry(file).and_modify(|held| held.has_attr = true);
    }

    /// A file's attributes or content have changed.
    pub(super) fn changed(&mut self, file: FileId) {
        self.note(file, false);
        if let Some(held) = self.held.get_mut(&file).filter(|held| held.has_attr) {
            held.has_attr = false;
            let wire_id = held.wire_id;
            self.amend(|message| message.changed.push(wire_id));
        }
    }

    /// A file may have lost a name. A client needs no protection from the moves that it makes itself.
    pub(super) fn unnamed(&mut self, file: FileId, is_own: bool) {
        self.note(file, true);
        self.changed(file);
        self.note_removal(file);
        let Some(held) = self.held.get_mut(&file).filter(|held| held.has_name) else { return };
        held.has_name = false;
        let (wire_id, leads_on) = (held.wire_id, held.leads_on);
        self.moves += u64::from(!is_own);
        match (is_own, leads_on) {
            (true, _) => {}
            (false, true) => self.last_path_move = self.moves,
            (false, false) => self.file_moves.push_back((self.moves, file)),
        }
        if self.file_moves.len() > MAX_MOVES {
            self.last_path_move = self.last_path_move.max(self.file_moves.pop_front().map_or(0, |(at, _)| at));
        }
        self.amend(|message| message.unnamed.push(wire_id));
    }

    /// A name was added, removed or replaced.
    pub(super) fn entry_changed(&mut self, dir: FileId, name: &[u8], is_own: bool) {
        let name = self.name_key.hash_one((dir, name));
        self.note(FileId(name), true);
        self.changed(dir);
        if let Some(file) = self.names.remove(&name) {
            self.unnamed(file, is_own);
        }
    }

    fn note_removal(&mut self, file: FileId) {
        if let Some(held) = self.held.get_mut(&file).filter(|held| !held.is_removed) {
            held.is_removed = true;
            self.removed.push_back((Instant::now(), file));
        }
    }

    /// Has [`Outbox::take_removed`] return a file again, because it was closed.
    pub(super) fn closed(&mut self, file: FileId) {
        self.note_removal(file);
    }

    /// Keeps the requests that are running from granting anything.
    pub(super) fn forget_order(&mut self) {
        self.clock += 1;
        self.all_changed = self.clock;
    }

    pub(super) fn revoke_all(&mut self) {
        self.forget_order();
        self.held.values_mut().for_each(|held| (held.has_attr, held.has_name) = (false, false));
        self.names = HashMap::new();
        self.moves += 1;
        self.last_path_move = self.moves;
        self.amend(|message| (message.revoke_all, message.changed, message.unnamed) = (true, Vec::new(), Vec::new()));
    }

    /// Whether a path that was resolved at a count of moves may no longer lead to `file`.
    pub(super) fn has_moved(&self, file: FileId, resolved_at: u64) -> bool {
        let mut later = self.file_moves.iter().rev().take_while(|(at, _)| *at > resolved_at);
        self.last_path_move > resolved_at || later.any(|(_, moved)| *moved == file)
    }

    /// Returns the files that may have lost their last name a while ago.
    pub(super) fn take_removed(&mut self) -> Vec<FileId> {
        let due = self.removed.iter().take_while(|(at, _)| at.elapsed() >= REMOVAL_DELAY).count();
        let files: Vec<_> = self.removed.drain(..due).map(|(_, file)| file).collect();
        for file in &files {
            self.held.entry(*file).and_modify(|held| held.is_removed = false);
        }
        files
    }

    /// Stops holding a file. Returns the references to give back.
    pub(super) fn release(&mut self, file: FileId) -> Option<u64> {
        self.changed(file);
        self.held.remove(&file).map(|held| held.references)
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.len() >= MAX_GRANTED_FILES
    }

    /// Stops holding all files but those that `is_kept` accepts. Returns them with the references to give back.
    pub(super) fn release_all(&mut self, is_kept: impl Fn(FileId) -> bool) -> Vec<(FileId, u64)> {
        self.revoke_all();
        self.held.extract_if(|file, _| !is_kept(*file)).map(|(file, held)| (file, held.references)).collect()
    }
}
