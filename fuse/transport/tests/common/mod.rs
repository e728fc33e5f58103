//! A small file system whose replies a test can observe, delay and change, and a mount of it.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::thread;
use std::time::Duration;

use nexus_fuse_transport::abi::{fopen, init};
use nexus_fuse_transport::{
    Attr, Bulk, Choice, CopyRange, Entry, Errno, FileAttr, FileLock, Forget, FsStat, Handler, Header, Listing,
    ListingEntry, LockRequest, Notifier, Opened, Operation, Reply, Session, Settings, Time, Transport,
};
use parking_lot::{Condvar, Mutex};
use rustix::mount::{MountFlags, UnmountFlags};
use tempfile::TempDir;

/// Node id of the file "plain".
pub const PLAIN: u64 = 2;
const DIR: u64 = 3;
/// Node id of the file "direct", which bypasses the page cache.
pub const DIRECT: u64 = 4;
const SLOW_DIRECT: u64 = 5;
const RENUMBERED: u64 = 6;
/// Inode number of the file "renumbered", which differs from its node id.
pub const RENUMBERED_INO: u64 = 6000;
/// Node ids of whatever a test creates, by file type.
const NEW_FILE: u64 = 10;
const NEW_DIR: u64 = 11;
const NEW_SYMLINK: u64 = 12;
const NEW_DEVICE: u64 = 13;
const NEW_TMPFILE: u64 = 14;
/// Node id of "slow-0". "slow-1" and the others follow.
const SLOW: u64 = 100;
/// Size of "direct" in bytes.
pub const BIG: usize = (3 << 20) + 4097;
/// How long a test waits for a condition before it fails.
const TIMEOUT: Duration = Duration::from_secs(20);
const TTL: Duration = Duration::from_secs(600);

/// The file system's contents, and a record of the requests that it has received.
#[derive(Clone, Default)]
pub struct State {
    /// Every operation that a system call issues directly, in a form that is comparable across mounts.
    pub operations: Vec<String>,
    pub plain: Vec<u8>,
    pub direct: Vec<u8>,
    pub lookups: u64,
    pub largest_write: usize,
    /// For each lock, whether it came from flock(2).
    pub locks: Vec<bool>,
    /// The number of requests that are blocked in the handler, and the ids of all that ever were.
    pub blocked: usize,
    pub blocked_requests: Vec<u64>,
    pub interrupted: Vec<u64>,
    pub released: bool,
    pub lookup_counts: HashMap<u64, u64>,
    pub forgotten: HashMap<u64, u64>,
}

/// The state, with a condition variable that signals changes.
#[derive(Default)]
pub struct Watched {
    state: Mutex<State>,
    changed: Condvar,
}

impl Watched {
    pub fn get<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.lock())
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_all();
        result
    }

    /// Unblocks all blocked requests.
    pub fn release(&self) {
        self.change(|state| state.released = true);
    }

    /// Waits until `holds` is true, and returns a copy of the state at that moment.
    pub fn wait_for(&self, holds: impl Fn(&State) -> bool) -> State {
        let mut state = self.state.lock();
        while !holds(&state) {
            assert!(!self.changed.wait_for(&mut state, TIMEOUT).timed_out(), "timed out waiting for the condition");
        }
        state.clone()
    }

    /// Blocks request `unique` until it is released or interrupted.
    fn block(&self, unique: u64) -> Result<(), Errno> {
        let mut state = self.state.lock();
        state.blocked += 1;
        state.blocked_requests.push(unique);
        self.changed.notify_all();
        while !state.released && !state.interrupted.contains(&unique) {
            self.changed.wait(&mut state);
        }
        state.blocked -= 1;
        if state.released { Ok(()) } else { Err(Errno::new(4)) }
    }
}

struct TestFs(Arc<Watched>);

impl TestFs {
    fn attr(&self, node: u64) -> Attr {
        let (mode, size) = match node {
            1 | DIR => (0o040_755, 0),
            NEW_DIR => (0o040_750, 0),
            NEW_SYMLINK => (0o120_777, 6),
            NEW_DEVICE => (0o020_600, 0),
            PLAIN => (0o100_644, self.0.get(|state| state.plain.len())),
            DIRECT => (0o100_644, BIG),
            _ => (0o100_644, 4),
        };
        let btime = Time { sec: 1_000_000_007, nsec: 5 };
        let atime = Time { sec: -77, nsec: 0 };
        let ino = if node == RENUMBERED { RENUMBERED_INO } else { node };
        let rdev = if node == NEW_DEVICE { 0x501 } else { 0 };
        Attr { ino, rdev, size: size as u64, mode, nlink: 1, blksize: 4096, btime, atime, ..Attr::default() }
    }

    fn entry(&self, node: u64) -> Entry {
        self.0.change(|state| *state.lookup_counts.entry(node).or_default() += 1);
        Entry { node, attr: self.attr(node), ttl: TTL }
    }

    fn record(&self, header: &Header, operation: Operation<'_>) {
        let operation = match operation {
            // Linux issues these in the background, or whenever its caches require.
            Operation::Getattr { .. } | Operation::Statx { .. } | Operation::Lookup { .. } => return,
            Operation::Release { .. } | Operation::Releasedir { .. } => return,
            // A child process that another test spawns may close an inherited descriptor.
            Operation::Flush { .. } => return,
            // Linux scrambles lock owners with a key that differs per connection.
            Operation::Getlk(request) => Operation::Getlk(LockRequest { owner: 0, ..request }),
            Operation::Setlk { request, wait } => {
                Operation::Setlk { request: LockRequest { owner: 0, ..request }, wait }
            }
            // fuser does not say which form Linux has used.
            Operation::CopyFileRange(copy) => Operation::CopyFileRange(CopyRange { wide: false, ..copy }),
            operation => operation,
        };
        let Header { node, uid, gid, pid, .. } = *header;
        let line = format!("{} on {node} by {uid}:{gid} in {pid}: {operation:?}", header.name());
        self.0.change(|state| state.operations.push(line));
    }

    /// Lists "dir", whose entries come without attributes.
    fn list_without_attributes(offset: u64, plus: bool, out: &mut [u8]) -> usize {
        let mut listing = Listing::new(out);
        let rows = [(1, DIR, &b"."[..], 0o040_000), (2, 1, b"..", 0o040_000), (3, DIRECT, b"direct", 0o100_000)];
        for (next, ino, name, mode) in rows.into_iter().skip(offset as usize) {
            let entry = ListingEntry { name, ino, next, mode };
            assert!(if plus { listing.add_plus(&entry, &Entry::unknown(ino, mode)) } else { listing.add(&entry) });
        }
        listing.len()
    }

    fn node(name: &[u8]) -> Option<u64> {
        match name {
            b"plain" => Some(PLAIN),
            b"dir" => Some(DIR),
            b"direct" => Some(DIRECT),
            b"renumbered" => Some(RENUMBERED),
            b"slow-direct" => Some(SLOW_DIRECT),
            name => Some(SLOW + std::str::from_utf8(name.strip_prefix(b"slow-")?).ok()?.parse::<u64>().ok()?),
        }
    }
}

impl Handler for TestFs {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply {
        tracing::debug!("handling request {}", header.unique);
        self.record(header, operation);
        let opened = Opened { handle: 1, flags: 0 };
        match operation {
            Operation::Lookup { name } => match TestFs::node(name) {
                None => Errno::ENOENT.into(),
                Some(node) => {
                    self.0.change(|state| state.lookups += 1);
                    Reply::Entry(self.entry(node))
                }
            },
            Operation::Getattr { .. } => Reply::Attr(self.attr(header.node), TTL),
            Operation::Statx { .. } => Reply::Statx(self.attr(header.node), TTL),
            Operation::Setattr(_) => Reply::Attr(self.attr(header.node), TTL),
            Operation::Open { .. } => {
                let direct = matches!(header.node, DIRECT | SLOW_DIRECT);
                let flags = if direct { fopen::DIRECT_IO } else { fopen::KEEP_CACHE };
                Reply::Opened(Opened { handle: 1, flags })
            }
            Operation::Write { offset, data, .. } => self.0.change(|state| {
                state.largest_write = state.largest_write.max(data.len());
                let from = offset as usize;
                match state.direct.get_mut(from..from + data.len()) {
                    Some(target) => {
                        target.copy_from_slice(data);
                        Reply::Written(data.len() as u32)
                    }
                    None => Errno::EINVAL.into(),
                }
            }),
            Operation::Setlk { wait: true, .. } if header.node == SLOW_DIRECT => {
                self.0.block(header.unique).map_or_else(Reply::Error, |()| Reply::Done)
            }
            Operation::Setlk { request, .. } => {
                self.0.change(|state| state.locks.push(request.flock));
                Reply::Done
            }
            Operation::Unlink { .. } => self.0.block(header.unique).map_or_else(Reply::Error, |()| Reply::Done),
            Operation::Statfs => Reply::Statfs(FsStat { bsize: 4096, namelen: 255, ..FsStat::default() }),
            Operation::Release { .. } | Operation::Releasedir { .. } | Operation::Fsync { .. } => Reply::Done,
            Operation::Create { .. } => Reply::Created(self.entry(NEW_FILE), opened),
            Operation::Tmpfile { .. } => Reply::Created(self.entry(NEW_TMPFILE), opened),
            Operation::Mkdir { .. } => Reply::Entry(self.entry(NEW_DIR)),
            Operation::Symlink { .. } => Reply::Entry(self.entry(NEW_SYMLINK)),
            Operation::Mknod { .. } => Reply::Entry(self.entry(NEW_DEVICE)),
            Operation::Link { node, .. } => Reply::Entry(self.entry(node)),
            Operation::Readlink => Reply::Data("target".into()),
            Operation::Getxattr { name: b"user.a", size: 0 } => Reply::XattrSize(5),
            Operation::Getxattr { name: b"user.a", .. } => Reply::Data("value".into()),
            Operation::Getxattr { .. } => Errno::new(libc::ENODATA).into(),
            Operation::Listxattr { .. } => Reply::Data("user.a\0".into()),
            Operation::Lseek { offset, .. } => Reply::Offset(offset + 1),
            Operation::CopyFileRange(copy) if copy.wide => Reply::Copied(copy.len),
            Operation::CopyFileRange(copy) => Reply::Written(copy.len as u32),
            Operation::Getlk(_) => Reply::Lock(FileLock { start: 3, end: 9, kind: libc::F_WRLCK as u32, pid: 1 }),
            Operation::GetFileAttr(format) => FileAttr { append_only: true, ..FileAttr::default() }.reply(format),
            Operation::SetFileAttr(_) => FileAttr::accepted(),
            Operation::Opendir { .. } => Reply::Opened(opened),
            Operation::Rename { .. } | Operation::Rmdir { .. } | Operation::Fallocate(_) => Reply::Done,
            Operation::Setxattr(_) | Operation::Removexattr { .. } => Reply::Done,
            Operation::Access { .. } | Operation::Fsyncdir { .. } => Reply::Done,
            _ => Errno::ENOSYS.into(),
        }
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno> {
        let content = match (header.node, bulk) {
            (DIR, Bulk::Readdir { offset, .. }) => return Ok(TestFs::list_without_attributes(offset, false, out)),
            (DIR, Bulk::Readdirplus { offset, .. }) => return Ok(TestFs::list_without_attributes(offset, true, out)),
            (_, Bulk::Readdir { offset, .. } | Bulk::Readdirplus { offset, .. }) => {
                let plus = matches!(bulk, Bulk::Readdirplus { .. });
                let mut listing = Listing::new(out);
                for (position, node, name) in [(1, PLAIN, &b"plain"[..]), (2, DIR, b"dir")] {
                    let attr = self.attr(node);
                    let entry = ListingEntry { name, ino: node, next: position, mode: attr.mode };
                    let added = position <= offset
                        || if plus {
                            listing.add_plus(&entry, &Entry { node, attr, ttl: TTL })
                        } else {
                            listing.add(&entry)
                        };
                    if plus && added && position > offset {
                        self.0.change(|state| *state.lookup_counts.entry(node).or_default() += 1);
                    }
                }
                return Ok(listing.len());
            }
            (PLAIN, _) => self.0.get(|state| state.plain.clone()),
            (DIRECT, _) => self.0.get(|state| state.direct.clone()),
            _ => {
                self.0.block(header.unique)?;
                b"slow".to_vec()
            }
        };
        let Bulk::Read { offset, .. } = bulk else { return Err(Errno::EINVAL) };
        let rest = content.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(out.len());
        out.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        Ok(len)
    }

    fn forget(&self, forgotten: &[Forget]) {
        self.0.change(|state| {
            for forget in forgotten {
                *state.forgotten.entry(forget.node).or_default() += forget.lookups;
            }
        });
    }

    fn interrupt(&self, unique: u64) {
        self.0.change(|state| state.interrupted.push(unique));
    }

    fn ended(&self) {
        self.0.release();
    }
}

/// A mount of the test file system, unmounted on drop.
pub struct Mount {
    state: Arc<Watched>,
    session: Session,
    device: u64,
    dir: TempDir,
}

impl Mount {
    pub fn new(transport: Transport) -> Mount {
        Mount::with(transport, |_| {})
    }

    /// Mounts with settings that `adjust` has changed.
    pub fn with(transport: Transport, adjust: impl FnOnce(&mut Settings)) -> Mount {
        let dir = tempfile::tempdir().unwrap();
        let fuse = fs::OpenOptions::new().read(true).write(true).open("/dev/fuse").unwrap();
        let data = format!("fd={},rootmode=40000,user_id=0,group_id=0", fuse.as_raw_fd());
        let data = std::ffi::CString::new(data).unwrap();
        rustix::mount::mount("test", dir.path(), "fuse", MountFlags::empty(), data.as_c_str()).unwrap();
        let state = Arc::new(Watched::default());
        state.change(|state| {
            state.plain = b"first".to_vec();
            state.direct = vec![0; BIG];
        });
        let wanted =
            init::POSIX_LOCKS | init::FLOCK_LOCKS | init::ASYNC_READ | init::DO_READDIRPLUS | init::HAS_EXPIRE_ONLY;
        let mut settings = Settings { wanted, ..Settings::default() };
        adjust(&mut settings);
        let handler = Arc::new(TestFs(Arc::clone(&state)));
        let session = Session::start(fuse.into(), handler, &settings, Choice::Only(transport), 2, 64);
        let session = session
            .inspect_err(|_| {
                let _ = rustix::mount::unmount(dir.path(), UnmountFlags::DETACH);
            })
            .unwrap();
        assert_eq!(session.transport(), transport);
        let device = fs::metadata(dir.path()).unwrap().dev();
        Mount { state, session, device, dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn state(&self) -> &Watched {
        &self.state
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    pub fn notifier(&self) -> Notifier {
        self.session.notifier()
    }

    /// Aborts the connection through the fusectl file system.
    pub fn abort(&self) {
        let control = tempfile::tempdir().unwrap();
        rustix::mount::mount("none", control.path(), "fusectl", MountFlags::empty(), None).unwrap();
        // fusectl names a connection by its minor device number.
        let minor = (self.device & 0xff) | (self.device >> 12 & 0xfff00);
        let aborted = fs::write(control.path().join(format!("{minor}/abort")), "1");
        rustix::mount::unmount(control.path(), UnmountFlags::DETACH).unwrap();
        aborted.unwrap();
    }

    pub fn detach(&self) {
        rustix::mount::unmount(self.dir.path(), UnmountFlags::DETACH).unwrap();
    }

    pub fn unmount(&self) {
        rustix::mount::unmount(self.dir.path(), UnmountFlags::empty()).unwrap();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.state.release();
        if thread::panicking() {
            // Any blocked callers are threads of this process, which could not exit while they wait.
            self.abort();
        }
        let _ = rustix::mount::unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}

/// Everything that this process has logged at debug level and above.
pub static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn capture_log() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(|| LogWriter);
        tracing::subscriber::set_global_default(subscriber.finish()).unwrap();
    });
}

/// Runs `test` over each transport that this machine supports.
pub fn each_transport(test: impl Fn(Transport)) {
    assert!(rustix::process::geteuid().is_root(), "these tests mount, which needs root");
    capture_log();
    eprintln!("over the device");
    test(Transport::Device);
    eprintln!("over fuser");
    test(Transport::Fuser);
    match fs::read_to_string("/sys/module/fuse/parameters/enable_uring") {
        Ok(switch) if switch.trim() == "Y" => {
            eprintln!("over io_uring");
            test(Transport::Ring);
        }
        _ => eprintln!("not tested: FUSE over io_uring, which Linux lacks or has disabled"),
    }
}
