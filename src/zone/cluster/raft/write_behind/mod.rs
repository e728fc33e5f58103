//! The write-behind buffer: file writes that this node has acknowledged but not yet committed.
//!
//! Writes to a file that arrive within a few milliseconds are proposed as one command. A file has at most two layers of
//! [`DirtyExtents`]: the open layer accepts writes, and the in-flight layer is being proposed. Readers on this node see
//! both on top of the zone's state. The content of a large open layer is replicated while the layer fills.
//!
//! A layer is retired only after it has been applied, and readers that started earlier keep seeing it until they
//! finish. Overlaying a layer on a state that already includes it changes nothing. So no reader ever sees a write
//! disappear.

mod dirty_extents;
mod overlay;
mod readers;
mod retry;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nexus_kernel::model::Inode;
use nexus_kernel::ports::write_behind::{FileWrite, WriteBehind};
use nexus_kernel::{Command, Error, Ino, MetaRead, Outcome, Result, Timestamp};
use parking_lot::{Condvar, Mutex, MutexGuard};
use smallvec::SmallVec;

use super::copies::Span;
use super::saves::UndecidedContent;
use dirty_extents::DirtyExtents;
use overlay::OverlayState;
use readers::Readers;

/// How long a write waits for others to be proposed with.
pub(super) const DELAY: Duration = Duration::from_millis(20);
/// How long the thread waits for another write before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes and writes at which a layer is proposed without further delay.
const FLUSH_BYTES: u64 = 4 << 20;
const FLUSH_WRITES: usize = 256;
/// The number of buffered writes, over all files, at which writers block.
const MAX_TOTAL_WRITES: usize = 1 << 16;

/// How long a node that is shutting down waits for buffered changes to commit.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The stage below the buffer, which commits its commands.
pub(crate) trait Sink: Send + Sync {
    /// Makes the commands' content durable, proposes them, and waits for all results.
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>>;

    /// Like [`Sink::propose_all`] for two commands, which are applied in this order and usually in one entry.
    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2];

    /// May start to replicate content that will be proposed soon. Called with the buffer's lock, so it must not block.
    fn send_ahead(&self, _spans: Vec<Span>) {}

    /// The most content that one layer should have; see [`Copies::batch_bytes`](super::Copies::batch_bytes).
    fn batch_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Reads an inode, without buffered writes.
    fn inode(&self, ino: Ino) -> Result<Option<Inode>>;

    /// Reports that a file's buffered writes were lost, so that it has reverted to its committed state.
    fn lost(&self, ino: Ino);

    /// Waits until [`Sink::inode`] shows all acknowledged changes to a file. Fails soon if there is no quorum.
    fn catch_up(&self, ino: Ino) -> Result<()>;

    /// Keeps lost writes for the user. Called without the buffer's lock, while their content is still pinned.
    fn reject(&self, commands: &[Command], error: &Error);
}

/// A file's layers, oldest first. Usually at most two.
type Layers = SmallVec<Arc<DirtyExtents>, 2>;
/// The result of proposing a layer, set once it is known.
type Completion = Arc<OnceLock<Result<()>>>;
type Pins = Vec<Box<dyn Send>>;
/// A callback that reads a state.
type Reader<'a> = dyn FnMut(&dyn MetaRead) -> Result<()> + 'a;

/// The buffered writes of a zone, and the thread that proposes them when they are due.
pub(crate) struct WriteBehindBuffer {
    shared: Arc<Shared>,
}

struct Shared {
    this: Weak<Shared>,
    sink: Arc<dyn Sink>,
    undecided: OnceLock<Arc<UndecidedContent>>,
    delay: Duration,
    state: Mutex<State>,
    /// The number of files with layers, readable without the lock.
    files: AtomicUsize,
    /// The number of layers retired so far, readable without the lock.
    retired: AtomicU64,
    /// Wakes the thread when a layer is due earlier than it planned.
    due: Condvar,
    /// Signalled when a layer has been taken for proposing or has been retired.
    progress: Condvar,
}

#[derive(Default)]
struct State {
    files: HashMap<Ino, File>,
    /// Errors to report to the file handles whose writes were lost.
    lost: HashMap<(Ino, u64), Error>,
    /// The deadline for proposing each file's open layer.
    due: BTreeSet<(Instant, Ino)>,
    /// When the thread next wakes by itself; `None` if it must be notified.
    next_wake: Option<Instant>,
    readers: Readers,
    /// The number of writes in all layers.
    writes: usize,
    /// Whether the thread is busy proposing and so cannot take another layer.
    running: bool,
    /// `None` while the zone is idle.
    thread: Option<JoinHandle<()>>,
    stopping: bool,
    stopped: bool,
}

struct File {
    open: Arc<DirtyExtents>,
    pins: Pins,
    completion: Completion,
    due: Instant,
    in_flight: Option<(Arc<DirtyExtents>, Completion)>,
}

/// An in-flight layer.
struct Round {
    ino: Ino,
    layer: Arc<DirtyExtents>,
    pins: Pins,
    completion: Completion,
}

/// Layers whose writes are lost.
struct Lost {
    ino: Ino,
    layers: Layers,
    error: Error,
    /// Keeps their content until it has been copied.
    pins: Pins,
}

/// The next step towards learning a layer's result.
enum Next {
    Run(Box<Round>),
    Await(Completion),
}

impl File {
    fn new(due: Instant) -> File {
        File { open: Arc::default(), pins: Vec::new(), completion: Completion::default(), due, in_flight: None }
    }

    fn layers(&self) -> Layers {
        let in_flight = self.in_flight.iter().map(|(layer, _)| layer.clone());
        in_flight.chain((!self.open.is_empty()).then(|| self.open.clone())).collect()
    }

    /// The result slot of the file's newest layer.
    fn newest(&self) -> Completion {
        match &self.in_flight {
            Some((_, completion)) if self.open.is_empty() => completion.clone(),
            _ => self.completion.clone(),
        }
    }
}

impl State {
    /// Turns a file's open layer into its in-flight layer, unless it already has one.
    fn take(&mut self, ino: Ino) -> Option<Round> {
        let file = self.files.get_mut(&ino).filter(|file| file.in_flight.is_none() && !file.open.is_empty())?;
        self.due.remove(&(file.due, ino));
        let (layer, completion) = (std::mem::take(&mut file.open), std::mem::take(&mut file.completion));
        file.in_flight = Some((layer.clone(), completion.clone()));
        Some(Round { ino, layer, pins: std::mem::take(&mut file.pins), completion })
    }

    /// Sets the deadline of a file's open layer. Returns whether the thread must be woken.
    fn schedule(&mut self, ino: Ino, at: Instant) -> bool {
        let Some(file) = self.files.get_mut(&ino) else { return false };
        self.due.remove(&(file.due, ino));
        file.due = at;
        self.due.insert((at, ino));
        self.next_wake.is_none_or(|next_wake| next_wake > at)
    }
}

impl WriteBehindBuffer {
    /// Creates an empty buffer.
    pub(super) fn new(sink: Arc<dyn Sink>, delay: Duration) -> WriteBehindBuffer {
        let shared = Arc::new_cyclic(|this| Shared {
            this: this.clone(),
            sink,
            undecided: OnceLock::new(),
            delay,
            state: Mutex::default(),
            files: AtomicUsize::new(0),
            retired: AtomicU64::new(0),
            due: Condvar::new(),
            progress: Condvar::new(),
        });
        WriteBehindBuffer { shared }
    }

    /// Gives the content of writes that time out to `undecided`. Otherwise it stays pinned for good.
    pub(crate) fn keeping_in(self, undecided: Arc<UndecidedContent>) -> WriteBehindBuffer {
        self.shared.undecided.get_or_init(|| undecided);
        self
    }

    /// Returns an inode with its buffered writes applied. `below` reads it without them.
    pub(super) fn inode(&self, ino: Ino, below: impl FnOnce() -> Result<Option<Inode>>) -> Result<Option<Inode>> {
        // Fetch the layers first: a layer retired before this point is already in the state read below.
        let layers = self.shared.layers(ino);
        Ok(below()?.map(|inode| layers.iter().fold(inode, |inode, layer| layer.over(inode))))
    }

    /// Runs `read` on the state overlaid with buffered writes. `on` runs its argument in a read transaction.
    pub(super) fn read(&self, on: impl Fn(&mut Reader<'_>) -> Result<()>, read: &mut Reader<'_>) -> Result<()> {
        loop {
            let retired = self.shared.retired.load(Ordering::SeqCst);
            let mut is_missed = false;
            on(&mut |state| match self.shared.view(retired) {
                Some(view) if view.is_clean() => read(state),
                Some(view) => read(&OverlayState { state, layers: &|ino| view.layers(ino) }),
                None => {
                    is_missed = true;
                    Ok(())
                }
            })?;
            if !is_missed {
                return Ok(());
            }
        }
    }

    /// The bytes in all layers.
    pub(super) fn bytes(&self) -> u64 {
        self.shared.state.lock().files.values().flat_map(File::layers).map(|layer| layer.bytes()).sum()
    }

    /// Proposes a file's buffered writes and waits for the result.
    pub(super) fn settle(&self, ino: Ino) -> Result<()> {
        if self.shared.is_clean() { Ok(()) } else { self.shared.settle(ino) }
    }

    /// Proposes a file's buffered writes together with the command `then`, waits for both, and returns the result of
    /// `then`. Returns `None` if they cannot be combined; the caller must then propose the command itself.
    pub(super) fn settle_with(&self, ino: Ino, then: &Command) -> Option<Result<Outcome>> {
        if self.shared.is_clean() { None } else { self.shared.settle_with(ino, then) }
    }

    /// Makes all buffered writes due at once, and waits up to `at_most` for them to commit.
    pub(super) fn flush_within(&self, at_most: Duration) {
        let until = Instant::now() + at_most;
        let mut state = self.shared.state.lock();
        let dirty: Vec<Ino> = state.files.keys().copied().collect();
        for ino in dirty {
            if state.schedule(ino, Instant::now()) {
                self.shared.wake(&mut state);
            }
        }
        while !state.files.is_empty() {
            if self.shared.progress.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Stops the thread. If it is stuck in a proposal, it exits once that fails. Writes that are still buffered are
    /// rejected.
    pub(super) fn stop(&self) {
        let until = Instant::now() + SHUTDOWN_TIMEOUT;
        let mut state = self.shared.state.lock();
        state.stopping = true;
        self.shared.due.notify_one();
        if state.thread.is_none() && !state.stopped {
            self.shared.reject_buffered(&mut state);
        }
        while !state.stopped {
            if self.shared.progress.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
        let thread = state.thread.take();
        drop(state);
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the write-behind thread has panicked");
        }
    }
}

impl Drop for WriteBehindBuffer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl WriteBehind for WriteBehindBuffer {
    fn write(&self, write: FileWrite) -> Result<Inode> {
        self.shared.write(write)
    }

    fn touch(&self, ino: Ino, now: Timestamp) -> Result<Option<Inode>> {
        self.shared.touch(ino, now)
    }

    fn flush(&self, ino: Ino, handle: u64) -> Result<()> {
        if self.shared.is_only_touched(ino) {
            return Ok(());
        }
        // A failure is recorded for each affected file handle.
        let _ = self.settle(ino);
        self.shared.state.lock().lost.get(&(ino, handle)).cloned().map_or(Ok(()), Err)
    }

    fn sync(&self, ino: Ino, handle: u64) -> Result<()> {
        let _ = self.settle(ino);
        self.shared.state.lock().lost.remove(&(ino, handle)).map_or(Ok(()), Err)
    }

    fn flush_all(&self) -> Result<()> {
        let mut state = self.shared.state.lock();
        let dirty: Vec<(Ino, Completion)> = state.files.iter().map(|(ino, file)| (*ino, file.newest())).collect();
        let rounds: Vec<Round> = dirty.iter().filter_map(|(ino, _)| state.take(*ino)).collect();
        drop(state);
        if !rounds.is_empty() {
            self.shared.run(rounds);
        }
        // Wait for every file, even if one has failed.
        let settled: Vec<_> =
            dirty.into_iter().map(|(ino, completion)| self.shared.settle_to(ino, &completion)).collect();
        settled.into_iter().collect()
    }

    fn released(&self, ino: Ino, handle: u64) {
        if let Some(error) = self.shared.state.lock().lost.remove(&(ino, handle)) {
            tracing::debug!("inode {ino} was closed with an unreported write error: {error}");
        }
    }
}

impl Shared {
    /// Wakes the thread, starting it if needed.
    fn wake(&self, state: &mut State) {
        if state.thread.is_some() || state.stopping {
            self.due.notify_one();
            return;
        }
        let Some(this) = self.this.upgrade() else { return };
        match std::thread::Builder::new().name("nexus-behind".into()).spawn(move || this.run_due()) {
            Ok(thread) => state.thread = Some(thread),
            Err(error) => tracing::warn!("cannot start a thread, so writes commit only at close or fsync: {error}"),
        }
    }

    fn is_clean(&self) -> bool {
        self.files.load(Ordering::SeqCst) == 0
    }

    fn layers(&self, ino: Ino) -> Layers {
        if self.is_clean() {
            return Layers::new();
        }
        self.state.lock().files.get(&ino).map(File::layers).unwrap_or_default()
    }

    /// Reads an inode without buffered writes, and locks the layers that are consistent with it.
    fn below(&self, ino: Ino) -> Result<(Inode, MutexGuard<'_, State>)> {
        loop {
            let retired = self.retired.load(Ordering::SeqCst);
            let below = self.sink.inode(ino)?.ok_or(Error::Stale)?;
            let state = self.state.lock();
            // A layer retired in between might be neither in the inode nor in `state`.
            if self.retired.load(Ordering::SeqCst) == retired {
                return Ok((below, state));
            }
        }
    }

    fn write(&self, write: FileWrite) -> Result<Inode> {
        let ino = write.ino;
        loop {
            let (below, mut state) = self.below(ino)?;
            if let Some(error) = state.lost.remove(&(ino, write.handle)) {
                return Err(error);
            }
            let full = state.writes >= MAX_TOTAL_WRITES;
            match state.files.get(&ino).map(|file| &file.open) {
                // A failure is recorded for each affected file handle.
                Some(open) if full || !open.takes(&write) => {
                    drop(state);
                    let _ = self.settle(ino);
                }
                Some(open) if open.is_full() || open.bytes() >= self.sink.batch_bytes() => {
                    self.wait_for_open_layer(ino, state)
                }
                _ => return Ok(self.note(&mut state, write, below)),
            }
        }
    }

    /// Waits for a file's full open layer to go in flight, so that a new layer can accept writes.
    fn wait_for_open_layer(&self, ino: Ino, mut state: MutexGuard<'_, State>) {
        let is_going = state.files.get(&ino).is_some_and(|file| file.in_flight.is_some());
        if is_going || !(state.running || state.stopping || state.thread.is_none()) {
            // Either the in-flight layer is retired, or the thread takes the open layer, which is due.
            self.progress.wait(&mut state);
        } else {
            drop(state);
            let _ = self.settle(ino);
        }
    }

    fn touch(&self, ino: Ino, now: Timestamp) -> Result<Option<Inode>> {
        let (below, mut state) = self.below(ino)?;
        if state.files.get(&ino).is_some_and(|file| !file.open.is_empty() && !file.open.is_touch()) {
            return Ok(None);
        }
        let due = Instant::now() + self.delay;
        let file = state.files.entry(ino).or_insert_with(|| File::new(due));
        let is_first = file.open.is_empty();
        Arc::make_mut(&mut file.open).touch(now);
        let inode = file.layers().iter().fold(below, |inode, layer| layer.over(inode));
        self.files.store(state.files.len(), Ordering::SeqCst);
        if is_first && state.schedule(ino, due) {
            self.wake(&mut state);
        }
        Ok(Some(inode))
    }

    /// Whether a file's only buffered change is a new `ctime`, which closing the file need not wait for.
    fn is_only_touched(&self, ino: Ino) -> bool {
        let state = self.state.lock();
        let is_touch = |file: &File| file.open.is_touch() && file.in_flight.is_none();
        state.files.get(&ino).is_some_and(is_touch) && !state.lost.keys().any(|(of, _)| *of == ino)
    }

    fn note(&self, state: &mut State, write: FileWrite, below: Inode) -> Inode {
        let (ino, now) = (write.ino, Instant::now());
        let due = now + self.delay;
        let file = state.files.entry(ino).or_insert_with(|| File::new(due));
        let (is_first, before) = (file.open.is_empty(), file.open.len());
        let open = Arc::make_mut(&mut file.open);
        open.add(&write);
        if let Some(spans) = open.take_unsent() {
            // Under the lock, or the layer could be proposed first, and its content be sent twice.
            self.sink.send_ahead(spans);
        }
        let added = open.len() - before;
        let enough = open.bytes() >= FLUSH_BYTES.min(self.sink.batch_bytes()) || open.len() >= FLUSH_WRITES;
        file.pins.push(write.pin);
        let inode = file.layers().iter().fold(below, |inode, layer| layer.over(inode));
        let waits = file.due > now;
        state.writes += added;
        self.files.store(state.files.len(), Ordering::SeqCst);
        let wakes = match (is_first, enough && waits) {
            (_, true) => state.schedule(ino, now),
            (true, false) => state.schedule(ino, due),
            (false, false) => false,
        };
        if wakes {
            self.wake(state);
        }
        inode
    }

    fn settle(&self, ino: Ino) -> Result<()> {
        let newest = self.state.lock().files.get(&ino).map(File::newest);
        newest.map_or(Ok(()), |completion| self.settle_to(ino, &completion))
    }

    /// Proposes a file's layers until the result `wanted` is known.
    fn settle_to(&self, ino: Ino, wanted: &Completion) -> Result<()> {
        loop {
            let mut state = self.state.lock();
            if let Some(result) = wanted.get() {
                return result.clone();
            }
            let next = match state.files.get(&ino).and_then(|file| file.in_flight.as_ref()) {
                Some((_, completion)) => Next::Await(completion.clone()),
                None => match state.take(ino) {
                    Some(round) => Next::Run(Box::new(round)),
                    None => return Ok(()),
                },
            };
            match next {
                Next::Run(round) => {
                    drop(state);
                    self.run(vec![*round]);
                }
                Next::Await(completion) => {
                    while completion.get().is_none() {
                        self.progress.wait(&mut state);
                    }
                }
            }
        }
    }

    fn settle_with(&self, ino: Ino, then: &Command) -> Option<Result<Outcome>> {
        let round = self.state.lock().take(ino)?;
        let Some(write) = round.layer.command(ino) else {
            self.run(vec![round]);
            return None;
        };
        let [written, answer] = self.sink.propose_in_order(&write, then);
        self.end_all(vec![round], vec![written.map(drop)]);
        Some(answer)
    }

    fn run(&self, rounds: Vec<Round>) {
        let results = self.propose_with_retry(&rounds);
        self.end_all(rounds, results);
    }

    /// Proposes the layers and returns the result of each.
    fn propose(&self, rounds: &[Round]) -> Vec<Result<()>> {
        let mut places = Vec::new();
        let mut commands = Vec::new();
        for (place, round) in rounds.iter().enumerate() {
            if let Some(command) = round.layer.command(round.ino) {
                places.push(place);
                commands.push(command);
            }
        }
        let mut results: Vec<Result<()>> = rounds.iter().map(|_| Ok(())).collect();
        if commands.is_empty() {
            return results;
        }
        for (place, answer) in places.into_iter().zip(self.sink.propose_all(&commands)) {
            if let Some(result) = results.get_mut(place) {
                *result = answer.map(drop);
            }
        }
        results
    }

    /// Retires layers, and has the writes of those that failed kept.
    fn end_all(&self, rounds: Vec<Round>, results: Vec<Result<()>>) {
        let mut lost: Vec<Lost> =
            rounds.into_iter().zip(results).filter_map(|(round, result)| self.end(round, result)).collect();
        // A copy would defeat the limit that the writes have run into.
        lost.retain(|lost| !matches!(lost.error, Error::QuotaExceeded | Error::NoSpace));
        let Some(first) = lost.first() else { return };
        let mut commands = Vec::new();
        for Lost { ino, layers, .. } in &lost {
            for layer in layers.iter().filter(|layer| !layer.is_touch()) {
                commands.extend(layer.command(*ino));
            }
        }
        self.sink.reject(&commands, &first.error);
        // These commands may still commit.
        for lost in lost.into_iter().filter(|lost| lost.error.is_indeterminate()) {
            self.undecided.get_or_init(Arc::default).keep(Box::new(lost.pins));
        }
    }

    fn end(&self, round: Round, result: Result<()>) -> Option<Lost> {
        let Round { ino, layer, mut pins, completion } = round;
        let mut state = self.state.lock();
        let state = &mut *state;
        state.readers.keep(self.retired.fetch_add(1, Ordering::SeqCst) + 1, ino, &layer);
        state.writes = state.writes.saturating_sub(layer.len());
        let mut handles: SmallVec<u64, 4> = layer.handles().iter().copied().collect();
        let mut layers = Layers::from_iter([layer.clone()]);
        if let Some(file) = state.files.get_mut(&ino) {
            file.in_flight = None;
            if let (Err(error), false) = (&result, file.open.is_empty()) {
                // Later writes must not outlive lost ones, so drop the open layer too.
                let behind = std::mem::take(&mut file.open);
                pins.append(&mut file.pins);
                state.writes = state.writes.saturating_sub(behind.len());
                handles.extend(behind.handles().iter().copied());
                layers.push(behind);
                let _ = std::mem::take(&mut file.completion).set(Err(error.clone()));
            }
            if file.open.is_empty() {
                state.due.remove(&(file.due, ino));
                state.files.remove(&ino);
            } else {
                let due = file.due;
                if state.schedule(ino, due) {
                    self.wake(state);
                }
            }
        }
        if let Err(error) = &result {
            match error {
                Error::Stale => tracing::debug!("dropped buffered writes to deleted inode {ino}"),
                _ if layer.is_touch() => tracing::debug!("a change of inode {ino}'s ctime is lost: {error}"),
                error => tracing::error!("writes to inode {ino} that were not synced are lost: {error}"),
            }
            state.lost.extend(handles.into_iter().map(|handle| ((ino, handle), error.clone())));
        }
        self.files.store(state.files.len(), Ordering::SeqCst);
        if result.is_err() {
            // Invalidate caches before any waiter learns of the failure.
            self.sink.lost(ino);
        }
        let _ = completion.set(result.clone());
        self.progress.notify_all();
        // Only now may the blobs be sealed or dropped.
        result.err().map(|error| Lost { ino, layers, error, pins })
    }

    fn run_due(&self) {
        let mut state = self.state.lock();
        while !state.stopping {
            let now = Instant::now();
            let mut rounds = Vec::new();
            while let Some((at, ino)) = state.due.first().copied().filter(|(at, _)| *at <= now) {
                state.due.remove(&(at, ino));
                rounds.extend(state.take(ino));
            }
            if !rounds.is_empty() {
                // Layers that become due in the meantime are picked up afterwards.
                (state.next_wake, state.running) = (Some(now), true);
                // Writers that wait for an empty open layer can continue.
                self.progress.notify_all();
                MutexGuard::unlocked(&mut state, || {
                    let results = self.propose_with_retry(&rounds);
                    // Clear this before the results are published, so that blocked writers leave the next layers to
                    // this thread.
                    self.state.lock().running = false;
                    self.end_all(rounds, results);
                });
                continue;
            }
            state.next_wake = state.due.first().map(|(at, _)| *at);
            match state.next_wake {
                Some(at) => drop(self.due.wait_until(&mut state, at)),
                None => {
                    let has_timed_out = self.due.wait_for(&mut state, IDLE_TIMEOUT).timed_out();
                    if has_timed_out && state.due.is_empty() && !state.stopping {
                        state.thread = None;
                        return;
                    }
                }
            }
        }
        self.reject_buffered(&mut state);
    }

    /// Fails the writes that are left when the zone closes.
    fn reject_buffered(&self, state: &mut MutexGuard<'_, State>) {
        let dirty: Vec<Ino> = state.files.keys().copied().collect();
        let rounds: Vec<Round> = dirty.into_iter().filter_map(|ino| state.take(ino)).collect();
        let results = vec![Err(Error::Unavailable("the zone is closed".into())); rounds.len()];
        MutexGuard::unlocked(state, || self.end_all(rounds, results));
        state.stopped = true;
        self.progress.notify_all();
    }
}
