//! A client thread that makes random calls on one node's mount and records their results.

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use crate::history::record::{Call, Key, Moved, NEVER, Operation};
use nexus_harness::close::close;
use nexus_harness::cluster::MARKER;
use nexus_harness::random::Random;

/// How many times a register's value is repeated in its file, so that a torn write would show.
const COPIES: usize = 64;
/// The number of keys of each kind that are in use at once.
const AT_ONCE: u64 = 2;
/// How long a key stays in use.
const EPOCH: Duration = Duration::from_millis(1500);
/// How long each node's turn lasts in [`Order::Turns`].
const TURN: Duration = Duration::from_millis(4100);

/// How the work is divided among the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// All clients work on all keys concurrently.
    Mixed,
    /// The nodes take turns to write, and the others read occasionally.
    Turns,
    /// Each node has its own directory, which the others use occasionally.
    Homes,
}

/// What all clients share.
pub struct Shared {
    start_time: Instant,
    /// The source of unique values and names.
    next: AtomicU64,
    /// The number of calls with a known result.
    completed: AtomicU64,
    /// Whether a lookup without an open may be out of date.
    has_cached_lookups: bool,
    /// Set when the clients must stop.
    pub stop: AtomicBool,
    order: Order,
    /// The number of nodes.
    nodes: usize,
}

impl Shared {
    /// Starts a history. Except in [`Order::Mixed`], a result counts only once it is synced.
    pub fn new(order: Order, nodes: usize) -> Shared {
        let (next, completed, stop) = (AtomicU64::new(1), AtomicU64::new(0), AtomicBool::new(false));
        Shared { start_time: Instant::now(), next, completed, has_cached_lookups: false, stop, order, nodes }
    }

    /// Has clients open each name that they look up, and disregard EEXIST, which Linux derives from a lookup.
    pub fn with_cached_lookups(self) -> Shared {
        Shared { has_cached_lookups: true, ..self }
    }

    /// The number of calls with a known result so far.
    pub fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// The node whose directory holds the key.
    fn home(&self, key: Key) -> usize {
        let (Key::Register(number) | Key::Log(number) | Key::Names(number)) = key;
        if self.order == Order::Homes { number as usize % self.nodes } else { 0 }
    }

    /// The time in the history.
    pub fn now(&self) -> u64 {
        self.start_time.elapsed().as_nanos() as u64
    }

    fn fresh(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }
}

/// A client.
pub struct Client<'a> {
    number: usize,
    zone: PathBuf,
    shared: &'a Shared,
    random: Random,
    /// The directory that it last used, and the node that owns it.
    root: Option<(usize, OwnedFd)>,
    /// Its history.
    pub record: Vec<Operation>,
    /// Violations that need no ordering to detect, such as torn reads.
    pub wrong: Vec<String>,
    /// The number of calls that failed without any effect.
    pub refused: usize,
}

/// The outcome of a call.
enum Done {
    /// It completed with this result.
    Completed(Call),
    /// It is indeterminate, and had this effect if it had any.
    Indeterminate(Call),
    /// It had no effect.
    NoEffect,
}

impl<'a> Client<'a> {
    /// Creates a client of the zone that is mounted at `zone`.
    pub fn new(number: usize, zone: PathBuf, seed: u64, shared: &'a Shared) -> Client<'a> {
        let random = Random::new(seed.wrapping_mul(1000).wrapping_add(number as u64));
        let (record, wrong) = (Vec::new(), Vec::new());
        Client { number, zone, shared, random, root: None, record, wrong, refused: 0 }
    }

    /// The index of the client's node.
    pub fn node(&self, nodes: usize) -> usize {
        self.number.checked_rem(nodes).unwrap_or(0)
    }

    /// Makes calls until `stop` is set. It must run in its own thread.
    pub fn run(&mut self) {
        if let Err(errno) = own_descriptors() {
            self.wrong.push(format!("cannot unshare the descriptor table: {errno}"));
        }
        while !self.shared.stop.load(Ordering::Relaxed) {
            let epoch = self.shared.start_time.elapsed().as_millis() / EPOCH.as_millis();
            let number = match self.shared.order {
                Order::Mixed | Order::Turns => epoch as u64 * AT_ONCE + self.random.below(AT_ONCE),
                Order::Homes => {
                    let nodes = self.shared.nodes as u64;
                    let home = if self.random.one_in(200) {
                        self.random.below(nodes)
                    } else {
                        self.node(nodes as usize) as u64
                    };
                    epoch as u64 * nodes + home
                }
            };
            let number = number as u32;
            let key = match self.random.below(4) {
                0 => Key::Register(number),
                1 => Key::Log(number),
                _ => Key::Names(number),
            };
            let turn = (self.shared.start_time.elapsed().as_millis() / TURN.as_millis()) as usize;
            if self.shared.order == Order::Turns && turn % self.shared.nodes != self.node(self.shared.nodes) {
                self.look_at(key);
                std::thread::sleep(Duration::from_millis(300 + self.random.below(4000)));
                continue;
            }
            self.call(key);
            // Keep each key's history small enough to check.
            std::thread::sleep(Duration::from_micros(self.random.below(6000)));
        }
        // The descriptor is valid only in this thread.
        self.root = None;
    }

    fn look_at(&mut self, key: Key) {
        let slot = self.random.below(2) as usize;
        self.note(key, |this, root| match key {
            Key::Register(_) => this.read_register(root, key),
            Key::Log(_) => this.read_log(root, key),
            Key::Names(_) => this.look(root, key, slot, true),
        });
    }

    /// Reads the final state of every key.
    pub fn read_all(&mut self, keys: &[Key]) {
        for key in keys {
            match key {
                Key::Register(_) => self.note(*key, |this, root| this.read_register(root, *key)),
                Key::Log(_) => self.note(*key, |this, root| this.read_log(root, *key)),
                Key::Names(_) => {
                    for slot in 0..2 {
                        self.note(*key, |this, root| this.look(root, *key, slot, true));
                    }
                }
            }
        }
    }

    /// Whether creating, writing and removing a file works.
    pub fn is_served(&mut self) -> bool {
        let Some(root) = self.root(0) else { return false };
        let name = format!("served-{}", self.shared.fresh());
        let made = open(&root, &name, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY);
        let done = made.and_then(|file| rustix::io::write(&file, b"x")).and_then(|_| unlink(&root, &name));
        self.root = done.is_ok().then_some((0, root));
        done.is_ok()
    }

    fn call(&mut self, key: Key) {
        let slot = self.random.below(2) as usize;
        let what = self.random.below(12);
        self.note(key, |this, root| match (key, what) {
            (Key::Register(_), 0..6) => this.write_register(root, key),
            (Key::Register(_), _) => this.read_register(root, key),
            (Key::Log(_), 0..8) => this.append(root, key),
            (Key::Log(_), _) => this.read_log(root, key),
            (Key::Names(_), 0..3) => this.make(root, key, slot),
            (Key::Names(_), 3) => this.put(root, key, slot),
            (Key::Names(_), 4 | 5) => this.take(root, key, slot),
            (Key::Names(_), 6 | 7) => this.remove(root, key, slot),
            (Key::Names(_), 8) => this.step(root, key, slot),
            (Key::Names(_), _) => this.look(root, key, slot, what < 10 || this.shared.has_cached_lookups),
        });
    }

    /// Makes one call and records it.
    fn note(&mut self, key: Key, call: impl FnOnce(&mut Self, &OwnedFd) -> Done) {
        let home = self.shared.home(key);
        let Some(root) = self.root(home) else {
            std::thread::sleep(Duration::from_millis(20));
            return;
        };
        let start = self.shared.now();
        let done = call(self, &root);
        let done = self.settle(&root, done);
        let end = self.shared.now();
        self.root = matches!(done, Done::Completed(_)).then_some((home, root));
        let (call, end) = match done {
            Done::Completed(Call::Make { won: false, .. } | Call::Move { answer: Moved::TargetThere, .. })
                if self.shared.has_cached_lookups =>
            {
                return;
            }
            Done::Completed(call) => {
                self.shared.completed.fetch_add(1, Ordering::Relaxed);
                (call, end)
            }
            Done::Indeterminate(call) => (call, NEVER),
            Done::NoEffect => {
                self.refused += 1;
                return;
            }
        };
        self.record.push(Operation { client: self.number, key, call, start, end });
    }

    /// Syncs the file if the mode requires that, and returns whether its state is durable.
    fn is_synced(&self, file: &OwnedFd) -> bool {
        self.shared.order == Order::Mixed || rustix::fs::fsync(file).is_ok()
    }

    /// Syncs the directory, and downgrades the outcome if that fails.
    fn settle(&self, root: &OwnedFd, done: Done) -> Done {
        match done {
            Done::Completed(call) if !self.is_synced(root) => {
                if call.changes() {
                    Done::Indeterminate(call)
                } else {
                    Done::NoEffect
                }
            }
            done => done,
        }
    }

    /// Opens the zone's root, or a node's directory in it. It is reopened after any error, because the zone may have
    /// been remounted.
    fn root(&mut self, home: usize) -> Option<OwnedFd> {
        if let Some((_, root)) = self.root.take_if(|(last, _)| *last == home) {
            return Some(root);
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&self.zone, flags, Mode::empty()).ok()?;
        rustix::fs::accessat(&root, MARKER, rustix::fs::Access::EXISTS, AtFlags::empty()).ok()?;
        match self.shared.order {
            Order::Mixed | Order::Turns => Some(root),
            Order::Homes => rustix::fs::openat(&root, format!("home-{home}"), flags, Mode::empty()).ok(),
        }
    }

    fn write_register(&mut self, root: &OwnedFd, key: Key) -> Done {
        let value = self.shared.fresh();
        let Ok(file) = open(root, &name(key, 0), OFlags::CREATE | OFlags::WRONLY) else { return Done::NoEffect };
        let bytes = value.to_be_bytes().repeat(COPIES);
        match rustix::io::pwrite(&file, &bytes, 0) {
            Ok(written) if written == bytes.len() && self.is_synced(&file) && close(file).is_ok() => {
                Done::Completed(Call::Write(value))
            }
            _ => Done::Indeterminate(Call::Write(value)),
        }
    }

    fn read_register(&mut self, root: &OwnedFd, key: Key) -> Done {
        let bytes = match self.read(root, &name(key, 0)) {
            Ok(bytes) => bytes,
            Err(Errno::NOENT) => Vec::new(),
            Err(_) => return Done::NoEffect,
        };
        let values = numbers(&bytes);
        let value = values.first().copied().unwrap_or(0);
        if bytes.len() % (8 * COPIES) != 0 || values.iter().any(|other| *other != value) {
            self.wrong.push(format!("{key:?} had a torn read: {} bytes, {values:?}", bytes.len()));
        }
        Done::Completed(Call::Read(value))
    }

    fn append(&mut self, root: &OwnedFd, key: Key) -> Done {
        let value = self.shared.fresh();
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::APPEND;
        let Ok(file) = open(root, &name(key, 0), flags) else { return Done::NoEffect };
        match rustix::io::write(&file, &value.to_be_bytes()) {
            Ok(8) if self.is_synced(&file) && close(file).is_ok() => Done::Completed(Call::Append(value)),
            _ => Done::Indeterminate(Call::Append(value)),
        }
    }

    fn read_log(&mut self, root: &OwnedFd, key: Key) -> Done {
        match self.read(root, &name(key, 0)) {
            Ok(bytes) if bytes.len().is_multiple_of(8) => Done::Completed(Call::ReadLog(numbers(&bytes))),
            Ok(bytes) => {
                self.wrong.push(format!("{key:?} has {} bytes, which is not a multiple of 8", bytes.len()));
                Done::NoEffect
            }
            Err(Errno::NOENT) => Done::Completed(Call::ReadLog(Vec::new())),
            Err(_) => Done::NoEffect,
        }
    }

    fn make(&mut self, root: &OwnedFd, key: Key, slot: usize) -> Done {
        match open(root, &name(key, slot), OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY) {
            Ok(file) => Done::Completed(Call::Make { slot, file: ino(&file), won: true }),
            Err(Errno::EXIST) => Done::Completed(Call::Make { slot, file: None, won: false }),
            Err(_) => Done::Indeterminate(Call::Make { slot, file: None, won: true }),
        }
    }

    fn put(&mut self, root: &OwnedFd, key: Key, slot: usize) -> Done {
        let own = format!("new-{}", self.shared.fresh());
        let made = open(root, &own, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY);
        let Some(file) = made.ok().and_then(|file| ino(&file)) else { return Done::NoEffect };
        let call = Call::Put { slot, file };
        match rustix::fs::renameat(root, &own, root, name(key, slot)) {
            Ok(()) => Done::Completed(call),
            Err(_) => Done::Indeterminate(call),
        }
    }

    fn take(&mut self, root: &OwnedFd, key: Key, slot: usize) -> Done {
        let own = format!("taken-{}", self.shared.fresh());
        match rustix::fs::renameat(root, name(key, slot), root, &own) {
            Ok(()) => {
                let taken = open(root, &own, OFlags::PATH).ok();
                Done::Completed(Call::Take { slot, file: taken.and_then(|file| ino(&file)), won: true })
            }
            Err(Errno::NOENT) => Done::Completed(Call::Take { slot, file: None, won: false }),
            Err(_) => Done::Indeterminate(Call::Take { slot, file: None, won: true }),
        }
    }

    fn remove(&mut self, root: &OwnedFd, key: Key, slot: usize) -> Done {
        match unlink(root, &name(key, slot)) {
            Ok(()) => Done::Completed(Call::Unlink { slot, won: true }),
            Err(Errno::NOENT) => Done::Completed(Call::Unlink { slot, won: false }),
            Err(_) => Done::Indeterminate(Call::Unlink { slot, won: true }),
        }
    }

    fn step(&mut self, root: &OwnedFd, key: Key, from: usize) -> Done {
        let to = name(key, 1 - from.min(1));
        let answer = match rustix::fs::renameat_with(root, name(key, from), root, to, RenameFlags::NOREPLACE) {
            Ok(()) => Moved::Done,
            Err(Errno::NOENT) => Moved::NoSource,
            Err(Errno::EXIST) => Moved::TargetThere,
            Err(_) => return Done::Indeterminate(Call::Move { from, answer: Moved::Done }),
        };
        Done::Completed(Call::Move { from, answer })
    }

    /// Reads a file of less than a page with a single call, because two calls could see two states.
    fn read(&self, root: &OwnedFd, name: &str) -> Result<Vec<u8>, Errno> {
        let file = open(root, name, OFlags::RDONLY)?;
        let (mut bytes, mut page) = (Vec::new(), [0; 4096]);
        loop {
            let len = rustix::io::read(&file, &mut page)?;
            bytes.extend(page.iter().take(len));
            if len < page.len() {
                return if self.is_synced(&file) { Ok(bytes) } else { Err(Errno::IO) };
            }
        }
    }

    /// Looks a name up, with a real open or with `O_PATH`.
    fn look(&mut self, root: &OwnedFd, key: Key, slot: usize, open_it: bool) -> Done {
        let how = if open_it { OFlags::RDONLY } else { OFlags::PATH };
        match open(root, &name(key, slot), how) {
            Ok(file) => match ino(&file) {
                Some(number) => Done::Completed(Call::Look { slot, file: Some(number) }),
                None => Done::NoEffect,
            },
            Err(Errno::NOENT) => Done::Completed(Call::Look { slot, file: None }),
            Err(_) => Done::NoEffect,
        }
    }
}

fn name(key: Key, slot: usize) -> String {
    match key {
        Key::Register(number) => format!("register-{number}"),
        Key::Log(number) => format!("log-{number}"),
        Key::Names(number) => format!("name-{number}-{slot}"),
    }
}

fn open(root: &OwnedFd, name: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
    rustix::fs::openat(root, name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o644))
}

fn unlink(root: &OwnedFd, name: &str) -> Result<(), Errno> {
    rustix::fs::unlinkat(root, name, AtFlags::empty())
}

/// Gives this thread its own descriptor table. Otherwise a program that the suite starts would inherit the client's
/// descriptors and close them at exec, which blocks forever if their daemon is suspended and that program is meant to
/// resume it.
#[expect(unsafe_code, reason = "other threads' descriptors are invalid in this thread afterwards")]
fn own_descriptors() -> Result<(), Errno> {
    // SAFETY: a client holds no descriptor at this point, and never passes one to another thread.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::FILES) }
}

fn numbers(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks::<8>().0.iter().map(|chunk| u64::from_be_bytes(*chunk)).collect()
}

/// A file's inode number as Linux has cached it, without a request to the file system.
fn ino(file: &OwnedFd) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd())).ok()?;
    text.lines().find_map(|line| line.strip_prefix("ino:"))?.trim().parse().ok()
}
