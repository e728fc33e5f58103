//! [`Event`]: what a request's own thread records for the watchers.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nexus_fuse_transport::Header;
use nexus_kernel::FileId;
use nexus_kernel::util::text::{Printable, printable};

use super::paths::Paths;
use crate::monitor::counters::{Outcome, errno_name, operation_name};
use nexus_control::TracedRequest;

/// How long a thread trusts what it has read about a caller, whose name changes when it executes a program.
const PROCESS_TTL: Duration = Duration::from_millis(5);

/// The mount that a request came through.
pub(crate) struct Origin {
    /// The mount point.
    pub target: PathBuf,
    /// The directory that is mounted.
    pub root: FileId,
    /// The user or agent, if the mount is a view.
    pub principal: Option<String>,
    /// A sandbox has mounted it, so its callers have the process ids of another namespace.
    pub is_sandboxed: bool,
}

/// A request and its outcome.
pub(crate) struct Event {
    pub(super) origin: Arc<Origin>,
    time: SystemTime,
    opcode: u32,
    uid: u32,
    pub(super) process: Arc<Process>,
    /// The file, or the directory of `name`.
    pub file: FileId,
    pub name: Option<Vec<u8>>,
    /// The new directory and name of a rename.
    pub to: Option<(FileId, Vec<u8>)>,
    /// The file that `name` turned out to be.
    pub found: Option<FileId>,
    pub offset: Option<u64>,
    pub outcome: Outcome,
}

impl Event {
    /// Call it before replying, while the caller still waits and so exists.
    pub(crate) fn new(origin: Arc<Origin>, header: &Header, file: FileId) -> Event {
        let process = match origin.is_sandboxed {
            true => Arc::new(Process { pid: header.pid, name: "(sandbox)".to_owned() }),
            false => Process::of_thread(header.pid),
        };
        Event {
            origin,
            time: SystemTime::now(),
            opcode: header.opcode,
            uid: header.uid,
            process,
            file,
            name: None,
            to: None,
            found: None,
            offset: None,
            outcome: Outcome::default(),
        }
    }

    /// Puts the event into words. `paths` must see the events in order.
    pub(super) fn describe(&self, paths: &mut Paths) -> TracedRequest {
        let path = paths.path(self, self.file, self.name.as_deref());
        let to = self.to.as_ref().map(|(dir, name)| paths.path(self, *dir, Some(name)));
        paths.learn(self);
        TracedRequest {
            time_us: self.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64,
            operation: operation_name(self.opcode).to_owned(),
            path,
            to,
            pid: self.process.pid,
            process: self.process.name.clone(),
            uid: self.uid,
            agent: printable(self.origin.principal.as_deref().unwrap_or("owner")).to_string(),
            offset: self.offset,
            bytes: self.outcome.bytes,
            error: self.outcome.error.map(|errno| errno_name(errno.number())),
            duration_ns: self.outcome.elapsed.as_nanos() as u64,
        }
    }
}

/// The sender of a request.
pub(super) struct Process {
    pub pid: u32,
    /// Escaped.
    name: String,
}

impl Process {
    fn of_thread(thread: u32) -> Arc<Process> {
        thread_local! {
            static RECENT: RefCell<(Instant, HashMap<u32, Arc<Process>>)> = RefCell::new((Instant::now(), HashMap::new()));
        }
        RECENT.with_borrow_mut(|(since, recent)| {
            if since.elapsed() > PROCESS_TTL {
                *since = Instant::now();
                recent.clear();
            }
            let unknown = || Process { pid: thread, name: if thread == 0 { "(linux)" } else { "(exited)" }.to_owned() };
            recent.entry(thread).or_insert_with(|| Arc::new(Process::read(thread).unwrap_or_else(unknown))).clone()
        })
    }

    /// Reads `status`, because `stat` and `cmdline` take locks that the caller may hold while it waits for the reply.
    fn read(thread: u32) -> Option<Process> {
        let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
        let field = |name: &[u8]| status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(name));
        match std::str::from_utf8(field(b"Tgid:\t")?).ok()?.parse().ok()? {
            pid if pid == thread => Some(Process { pid, name: Printable(field(b"Name:\t")?).to_string() }),
            pid => Process::read(pid),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_reported_as_its_process() {
        let of_own_thread = || Process::of_thread(rustix::thread::gettid().as_raw_nonzero().get() as u32);
        let process = std::thread::Builder::new().name("other".into()).spawn(of_own_thread).unwrap().join().unwrap();
        let name = std::fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!((process.pid, &*process.name), (std::process::id(), name.trim_end()));
        assert_eq!(Process::of_thread(0).name, "(linux)");
    }
}
