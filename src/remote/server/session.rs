//! [`ClientSession`]: schedules one client's requests, and runs each of them once however often it is sent.

use std::cmp;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::fs::LockTicket;
use nexus_kernel::util::waiting::{self, Wait};
use nexus_kernel::{Error, FileId, ZoneIndex};
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::execute::{execute, reply_bytes};
use super::files::Files;
use super::outbox::Outbox;
use super::quota::Ticket;
use super::{Login, Refusal, Shared, recall};
use crate::wire::{self, Operation, pb};

/// The most requests that a session has in flight.
pub(super) const SLOTS: usize = 256;
/// The memory for a session's requests and their replies. Beyond it, the server stops reading from the client.
const BUDGET_BYTES: usize = 8 << 20;
/// The most threads that a session occupies in one zone or bucket, besides those that wait for locks. Calls that wait for
/// a quorum thus leave the other zones alone.
const MAX_RUNNING: usize = 8;
const MAX_GROUPS: usize = 64;
/// A larger write is answered at once, because the reply frees memory that the next ones wait for.
const MAX_DEFERRED_WRITE_BYTES: usize = 64 << 10;
/// How long a goodbye waits for requests that are still running. The client waits longer for the answer.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) struct ClientSession {
    /// That of the latest connection.
    login: Mutex<Arc<dyn Login>>,
    pub outbox: Arc<Mutex<Outbox>>,
    budget: Arc<Semaphore>,
    /// Whether its requests run one at a time, as those of a client that may have a delegation do.
    is_serial: bool,
    /// The last result of [`Login::check`].
    rights: AtomicU64,
    state: Mutex<State>,
}

struct State {
    /// `None` once the session has ended. Requests that are running keep the files open.
    files: Option<Arc<Files>>,
    /// `None` once another session has taken its place.
    quota: Option<Ticket>,
    /// Whether it has ever asked for a lock, or may have before a restart.
    has_locked: bool,
    address: String,
    last_heard: Instant,
    /// When its token or branch was found to have ended. Since then, it can only close what it has open.
    denied_since: Option<Instant>,
    is_sealed: bool,
    /// A restart has cancelled the waits for locks. The client sends those requests again.
    is_paused: bool,
    slots: Vec<Slot>,
    queue: VecDeque<Job>,
    /// The number of threads in each zone, by the client's index.
    running: HashMap<ZoneIndex, usize>,
    /// The files for which an ordered request is running.
    busy: HashSet<u64>,
}

#[derive(Clone, Default)]
struct Slot {
    sequence: u64,
    /// Set while the request is queued or running.
    cancel: Option<Arc<LockTicket>>,
    /// Kept unless the request can simply run again.
    reply: Option<Box<pb::Reply>>,
    /// The connection that has got the reply.
    answered_on: u64,
}

/// The last request of a slot, for the server that takes over at a restart.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedSlot {
    sequence: u64,
    /// Its encoded reply, unless it can simply run again.
    reply: Option<Vec<u8>>,
}

struct Job {
    request: pb::Request,
    cancel: Arc<LockTicket>,
    permit: OwnedSemaphorePermit,
    /// The zone whose threads run it.
    zone: ZoneIndex,
}

impl ClientSession {
    pub(super) fn new(login: Arc<dyn Login>, files: Files, quota: Ticket) -> ClientSession {
        ClientSession {
            rights: AtomicU64::new(login.check().unwrap_or_default()),
            login: Mutex::new(login),
            outbox: files.outbox.clone(),
            is_serial: files.delegation.is_some(),
            budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
            state: Mutex::new(State {
                files: Some(Arc::new(files)),
                quota: Some(quota),
                has_locked: false,
                address: String::new(),
                last_heard: Instant::now(),
                denied_since: None,
                is_sealed: false,
                is_paused: false,
                slots: vec![Slot::default(); SLOTS],
                queue: VecDeque::new(),
                running: HashMap::new(),
                busy: HashSet::new(),
            }),
        }
    }

    pub(super) fn login(&self) -> Arc<dyn Login> {
        self.login.lock().clone()
    }

    pub(super) fn files(&self) -> Option<Arc<Files>> {
        self.state.lock().files.clone()
    }

    pub(super) fn address(&self) -> String {
        self.state.lock().address.clone()
    }

    /// Moves the session to a connection. Returns `false` if it has ended.
    pub(super) fn connect(
        &self,
        connection: u64,
        (login, address): (&Arc<dyn Login>, &str),
        welcome: pb::Welcome,
    ) -> bool {
        *self.login.lock() = login.clone();
        let mut state = self.state.lock();
        (state.address, state.last_heard) = (address.to_owned(), Instant::now());
        let (Some(files), Some(_)) = (&state.files, &state.quota) else { return false };
        let mut outbox = self.outbox.lock();
        let warning = Some(files.warning());
        outbox.connect(connection, pb::ServerMessage { welcome: Some(welcome), warning, ..Default::default() });
        drop(outbox);
        files.zones.announce_all();
        true
    }

    pub(super) fn renew(&self) {
        self.state.lock().last_heard = Instant::now();
    }

    /// Ends the session. Blocks while its files are closed, unless a request is still using them.
    pub(super) fn end(&self, status: Status) {
        self.end_within(status, Duration::ZERO);
    }

    /// Ends the session at its client's request. The client does not wait for its last releases, so they may still be
    /// running, and it may remove its branch next.
    pub(super) fn end_after_goodbye(&self) {
        if let Some(files) = self.files() {
            files.note_goodbye();
        }
        self.end_within(Status::aborted("the session has ended"), RELEASE_TIMEOUT);
    }

    fn end_within(&self, status: Status, timeout: Duration) {
        let mut state = self.state.lock();
        let files = state.files.take();
        state.queue.clear();
        state.slots.iter().filter_map(|slot| slot.cancel.as_ref()).for_each(|cancel| cancel.cancel());
        drop(state);
        self.budget.close();
        if let Some(files) = files {
            // First, so that a client that says goodbye finds its locks released.
            let (signal, released) = std::sync::mpsc::channel();
            let _ = files.release_signal.set(signal);
            drop(files);
            let _ = released.recv_timeout(timeout);
            self.outbox.lock().disconnect(status);
        }
    }

    /// Disconnects the client and cancels its waits for locks, or undoes that. The server must refuse requests meanwhile.
    pub(super) fn set_paused(&self, is_paused: bool) {
        let mut state = self.state.lock();
        state.is_paused = is_paused;
        state.last_heard = Instant::now();
        if is_paused {
            state.slots.iter().filter_map(|slot| slot.cancel.as_ref()).for_each(|cancel| cancel.cancel());
            self.outbox.lock().disconnect(restarting());
        }
    }

    /// Whether no request is queued or running.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.files.is_none() || state.slots.iter().all(|slot| slot.cancel.is_none())
    }

    /// Whether all requests have been answered, except those that wait for a lock.
    pub(super) fn is_drained(&self) -> bool {
        self.state.lock().running.is_empty()
    }

    /// Sends the result of [`ClientSession::seal`] after all replies, as a second welcome.
    pub(super) fn announce_stop(&self, reached: Vec<u64>) {
        self.outbox.lock().amend(|message| {
            // A first welcome that has not gone out yet must stay as it is.
            message.welcome.get_or_insert(pb::Welcome { reached, ..Default::default() });
        });
    }

    pub(super) fn save_slots(&self) -> Vec<SavedSlot> {
        let save = |slot: &Slot| SavedSlot {
            sequence: slot.sequence,
            reply: slot.reply.as_ref().map(|reply| reply.encode_to_vec()),
        };
        self.state.lock().slots.iter().map(save).collect()
    }

    /// Makes a new session answer repeated requests as its predecessor would have.
    pub(super) fn restore(&self, address: &str, saved: &[SavedSlot]) {
        let mut state = self.state.lock();
        state.address = address.to_owned();
        state.has_locked = true;
        for (slot, SavedSlot { sequence, reply }) in state.slots.iter_mut().zip(saved) {
            slot.sequence = *sequence;
            slot.reply = reply.as_deref().and_then(|reply| pb::Reply::decode(reply).ok()).map(Box::new);
        }
    }

    pub(super) fn last_heard(&self) -> Instant {
        self.state.lock().last_heard
    }

    /// Gives up the session's place, if its client is disconnected and could go on in a new session. It must then be ended.
    pub(super) fn yield_quota(&self) -> Option<Ticket> {
        let mut state = self.state.lock();
        let files = state.files.as_ref()?;
        let is_busy = state.slots.iter().any(|slot| slot.cancel.is_some());
        let is_needed = is_busy || state.has_locked || files.delegation.is_some() || files.is_of_run();
        if is_needed || self.outbox.lock().connection() != 0 {
            return None;
        }
        state.quota.take()
    }

    /// Lets no further request run, and returns the sequence number of the last one in each slot.
    pub(super) fn seal(&self) -> Vec<u64> {
        let mut state = self.state.lock();
        state.is_sealed = true;
        state.slots.iter().map(|slot| slot.sequence).collect()
    }

    /// Revokes the grants if rights have changed. Returns why the session must end, if it must.
    pub(super) fn maintain(&self, lease: Duration) -> Option<Status> {
        if self.state.lock().last_heard.elapsed() > lease {
            return Some(Status::aborted("the lease has ended"));
        }
        match self.check_login() {
            Err(Refusal::Denied(reason)) => {
                let denied_since = *self.state.lock().denied_since.get_or_insert_with(Instant::now);
                // Ending the session first would leave its branch incomplete, although nothing may be missing.
                if !recall::ask_to_finish(self, denied_since) {
                    return Some(Status::unauthenticated(reason));
                }
            }
            Err(Refusal::Unavailable(_)) => {}
            Ok(()) => self.state.lock().denied_since = None,
        }
        if let Some(files) = self.files() {
            files.release_removed();
            files.update_warning(&*self.login());
        }
        None
    }

    pub(super) fn check_login(&self) -> Result<(), Refusal> {
        let files = self.files();
        let still_open = |rights| files.as_ref().map_or(Ok(()), |files| (files.check)(rights)).map(|()| rights);
        let checked = self.login().check().and_then(still_open);
        let rights = *checked.as_ref().unwrap_or(&u64::MAX);
        if self.rights.swap(rights, Ordering::SeqCst) != rights {
            self.revoke_all();
        }
        checked.map(drop)
    }

    /// Revokes all grants, and the delegation. The client asks for that again at once.
    pub(super) fn revoke_all(&self) {
        self.outbox.lock().revoke_all();
        self.files().inspect(|files| files.recall());
    }

    pub(super) fn cancel(&self, ticket: pb::Ticket) {
        let state = self.state.lock();
        let slot = state.slots.get(ticket.slot as usize).filter(|slot| slot.sequence == ticket.sequence);
        slot.and_then(|slot| slot.cancel.as_ref()).inspect(|cancel| cancel.cancel());
    }

    /// Waits until there is memory for a request, and starts it.
    pub(super) async fn submit(self: &Arc<Self>, server: &Arc<Shared>, request: pb::Request) -> Result<(), Status> {
        // A copy, because the fields share a buffer that can be far larger than they are.
        let encoded = Bytes::from(request.encode_to_vec());
        drop(request);
        let request =
            pb::Request::decode(encoded.clone()).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let cost = encoded.len() + reply_bytes(&request);
        let mut acquire = std::pin::pin!(self.budget.clone().acquire_many_owned(cost as u32));
        let permit = loop {
            match tokio::time::timeout(server.limits.lease / 4, &mut acquire).await {
                Ok(permit) => break permit.map_err(|_| Status::aborted("the session has ended"))?,
                // Its renewals are stuck behind this request. The pings of HTTP/2 notice if it is gone.
                Err(_) if self.outbox.lock().connection() == 0 => return Err(Status::aborted("disconnected")),
                Err(_) => self.renew(),
            }
        };
        let ticket = request.ticket.ok_or_else(|| Status::invalid_argument("a request needs a ticket"))?;
        if request.caller.as_ref().is_some_and(|caller| caller.groups.len() > MAX_GROUPS) {
            return Err(Status::invalid_argument(format!("a caller has at most {MAX_GROUPS} groups")));
        }
        let mut state = self.state.lock();
        if state.is_sealed {
            // An error would end the connection, and drop the replies that a stopping server still owes.
            if server.is_stopping.load(Ordering::SeqCst) {
                return Ok(());
            }
            return Err(Status::aborted("the session has ended"));
        }
        if server.is_paused.load(Ordering::SeqCst) {
            return Err(restarting());
        }
        state.last_heard = Instant::now();
        let too_many = || Status::resource_exhausted(format!("a client may have {SLOTS} requests in flight"));
        let slot = state.slots.get_mut(ticket.slot as usize).ok_or_else(too_many)?;
        match (ticket.sequence.cmp(&slot.sequence), &slot.cancel, &slot.reply) {
            // From an earlier connection, or its reply is still to come.
            (cmp::Ordering::Less, ..) | (cmp::Ordering::Equal, Some(_), _) => return Ok(()),
            (cmp::Ordering::Greater, Some(_), _) => return Err(too_many()),
            // Its reply has crossed it, and the client may have reused the slot.
            (cmp::Ordering::Equal, None, _) if slot.answered_on == self.outbox.lock().connection() => return Ok(()),
            (cmp::Ordering::Equal, None, Some(reply)) => {
                let mut outbox = self.outbox.lock();
                let now = outbox.now();
                outbox.reply((**reply).clone(), (Vec::new(), now), Some(permit));
                return Ok(());
            }
            _ => {}
        }
        let cancel = Arc::<LockTicket>::default();
        *slot = Slot { sequence: ticket.sequence, cancel: Some(cancel.clone()), ..Slot::default() };
        state.has_locked |= matches!(request.operation, Some(Operation::Lock(_)));
        server.requests.fetch_add(1, Ordering::Relaxed);
        let zone = if self.is_serial { ZoneIndex(0) } else { FileId(request.file).zone() };
        let (job, this) = (Job { request, cancel, permit, zone }, self.clone());
        if matches!(job.request.operation, Some(Operation::Lock(pb::Lock { wait: true, .. }))) {
            drop(state);
            match server.lock_waits.take(self.login().principal()) {
                Some(quota) => drop(Handle::current().spawn_blocking(move || (this.run(job), drop(quota)))),
                None => self.fail(job, &Error::NoLocks),
            }
            return Ok(());
        }
        let is_blocked = job.request.ordered && state.busy.contains(&job.request.file);
        state.queue.push_back(job);
        let running = state.running.entry(zone).or_default();
        if *running < if self.is_serial { 1 } else { MAX_RUNNING } && !is_blocked {
            *running += 1;
            Handle::current().spawn_blocking(move || this.serve(zone));
        }
        Ok(())
    }

    /// Runs the requests of a zone on this thread. While one waits for a guard, another thread takes its place, so that a
    /// guard which hangs holds up only the requests that it is asked about.
    fn serve(self: Arc<Self>, zone: ZoneIndex) {
        if self.is_serial {
            return self.work(zone);
        }
        let this = self.clone();
        let on_wait = move |wait| {
            let mut state = this.state.lock();
            let has_queued = state.queue.iter().any(|job| job.zone == zone);
            let running = state.running.entry(zone).or_default();
            match wait {
                Wait::Ended => *running += 1,
                Wait::Began if has_queued && *running <= MAX_RUNNING => {
                    let substitute = this.clone();
                    Handle::current().spawn_blocking(move || substitute.serve(zone));
                }
                Wait::Began => *running -= 1,
            }
        };
        waiting::observe(on_wait, || self.work(zone));
    }

    /// Runs the queued requests of a zone until none can start.
    fn work(&self, zone: ZoneIndex) {
        let mut state = self.state.lock();
        loop {
            let next = state
                .queue
                .iter()
                .position(|job| job.zone == zone && (!job.request.ordered || !state.busy.contains(&job.request.file)));
            let Some(job) = next.and_then(|index| state.queue.remove(index)) else { break };
            let lane = job.request.ordered.then_some(job.request.file);
            state.busy.extend(lane);
            parking_lot::MutexGuard::unlocked(&mut state, || self.run(job));
            lane.inspect(|file| {
                state.busy.remove(file);
            });
        }
        state.running.entry(zone).and_modify(|running| *running -= 1);
        state.running.retain(|_, running| *running > 0);
    }

    fn run(&self, job: Job) {
        use Operation::{Finish, Flush, Release, Undelegate, Unlock};
        let Some(files) = self.files() else { return };
        match self.check_login() {
            // Closing must work, or the handle and its locks would stay, and a branch would look incomplete.
            Err(refusal)
                if !matches!(
                    job.request.operation,
                    Some(Flush(_) | Release(_) | Unlock(_) | Finish(_) | Undelegate(_))
                ) =>
            {
                let error = match refusal {
                    Refusal::Denied(_) => {
                        files.update_warning(&*self.login());
                        Error::AccessDenied
                    }
                    Refusal::Unavailable(reason) => Error::Unavailable(reason),
                };
                let is_change = job.request.operation.as_ref().is_some_and(wire::is_change);
                if let Some(delegation) =
                    files.delegation.as_ref().filter(|_| job.request.prediction.is_some() && is_change)
                    && let Err(error) = delegation.host().lose(&error.to_string())
                {
                    tracing::error!("cannot record that a client's change has failed: {error}");
                }
                if is_change && let Some(observer) = &files.observer {
                    observer.interrupted(job.request.handle);
                }
                self.fail(job, &error);
            }
            _ => {
                let (reply, offers) = execute(&files, &job.request, self.login().is_admin(), &job.cancel);
                drop(files);
                self.finish(job, reply, |outbox, reply, permit| outbox.reply(reply, offers, permit));
            }
        }
    }

    fn fail(&self, job: Job, error: &Error) {
        let reply =
            pb::Reply { ticket: job.request.ticket, error: Some(wire::error_to_wire(error)), ..Default::default() };
        self.finish(job, reply, |outbox, reply, permit| outbox.reply(reply, (Vec::new(), outbox.now()), permit));
    }

    /// Frees the slot and sends the reply in one step, so that a request that is sent again gets exactly one.
    fn finish(
        &self,
        Job { request, permit, .. }: Job,
        reply: pb::Reply,
        send: impl FnOnce(&mut Outbox, pb::Reply, Option<OwnedSemaphorePermit>),
    ) {
        use Operation::{Describe, Getxattr, Listxattr, Opendir, Prefetch, Read, Readdir, Readlink};
        let runs_again = matches!(
            request.operation,
            Some(
                Describe(_)
                    | Prefetch(_)
                    | Read(_)
                    | Readlink(_)
                    | Opendir(_)
                    | Readdir(_)
                    | Getxattr(_)
                    | Listxattr(_)
            )
        );
        let (mut state, mut outbox) = (self.state.lock(), self.outbox.lock());
        let is_postponed = state.is_paused
            && matches!(request.operation, Some(Operation::Lock(_)))
            && reply.error.as_ref().is_some_and(|error| wire::error_from_wire(error) == Error::Interrupted);
        let runs_again = runs_again || is_postponed;
        if let Some(slot) = request.ticket.and_then(|ticket| state.slots.get_mut(ticket.slot as usize)) {
            let kept = || {
                Box::new(pb::Reply { data: Default::default(), is_complete: false, content_of: None, ..reply.clone() })
            };
            (slot.cancel, slot.reply, slot.answered_on) = (None, (!runs_again).then(kept), outbox.connection());
        }
        let is_followed = self.is_serial && state.queue.front().is_some_and(|next| is_background(&next.request));
        if is_followed && is_background(&request) && reply.error.is_none() {
            outbox.defer(|outbox| send(outbox, reply, Some(permit)));
        } else {
            send(&mut outbox, reply, Some(permit));
        }
    }
}

/// Whether a request is small, and no program waits for its reply.
fn is_background(request: &pb::Request) -> bool {
    match &request.operation {
        Some(Operation::Release(_)) => true,
        Some(Operation::Write(write)) if write.data.len() > MAX_DEFERRED_WRITE_BYTES => false,
        _ => request.prediction.is_some(),
    }
}

/// What a client is told while the server is paused. It connects again.
pub(super) fn restarting() -> Status {
    Status::unavailable("the server is restarting")
}
