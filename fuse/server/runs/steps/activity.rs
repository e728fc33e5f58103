//! [`Activity`]: when a run has changed something in its current step, and through which programs.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nexus_control::RawPath;
use nexus_errors::{CodedResult, error};
use nexus_history::rules::ignore::build_directory_above;
use nexus_kernel::FileId;
use nexus_services::steps::ChangeObserver;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags};
use serde::{Deserialize, Serialize};

use crate::runs::{now_ns, now_sec};

/// The most paths whose programs one step records, and the most bytes in all of them.
const MAX_PATHS: usize = 10_000;
const MAX_PATH_BYTES: usize = 1 << 20;
/// The most programs of a step or a path.
const MAX_PROGRAMS: usize = 32;
/// The most threads for which a descriptor stays open.
const MAX_THREADS: usize = 16;

/// A step in which something has changed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Summary {
    pub first_change_sec: i64,
    pub last_change_ns: i64,
    pub programs: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct PathPrograms {
    /// From the volume's root. A build directory stands for all in it.
    pub path: RawPath,
    pub programs: Vec<String>,
}

/// What has happened in a step.
#[derive(Default)]
pub struct Work {
    pub summary: Option<Summary>,
    pub paths: Vec<PathPrograms>,
}

#[derive(Default)]
pub struct Activity {
    current: Mutex<CurrentStep>,
    processes: Mutex<Option<Processes>>,
}

#[derive(Default)]
struct CurrentStep {
    summary: Option<Summary>,
    last_change: Option<Instant>,
    paths: HashMap<Vec<u8>, Vec<String>>,
    path_bytes: usize,
    /// Their further writes need no name.
    writers: HashSet<Writer>,
}

#[derive(PartialEq, Eq, Hash)]
struct Writer {
    thread: u32,
    file: FileId,
}

impl CurrentStep {
    fn touch(&mut self) -> &mut Summary {
        self.last_change = Some(Instant::now());
        let summary = self.summary.get_or_insert_with(|| Summary { first_change_sec: now_sec(), ..Summary::default() });
        summary.last_change_ns = now_ns();
        summary
    }

    fn work(&self) -> Work {
        let mut paths = Vec::new();
        for (path, programs) in &self.paths {
            paths.push(PathPrograms { path: RawPath(OsStr::from_bytes(path).into()), programs: programs.clone() });
        }
        Work { summary: self.summary.clone(), paths }
    }
}

impl Activity {
    /// For a run of the previous daemon. If that has recorded no work, there may still have been some.
    pub fn adopted(work: Work) -> Activity {
        let mut step = CurrentStep::default();
        step.touch();
        step.summary = work.summary.or(step.summary);
        for PathPrograms { path, programs } in work.paths {
            step.paths.insert(path.0.as_os_str().as_bytes().to_vec(), programs);
        }
        Activity { current: Mutex::new(step), processes: Mutex::default() }
    }

    /// Takes a descriptor of the sandbox's /proc.
    pub fn set_processes(&self, dir: Option<OwnedFd>) -> CodedResult<()> {
        let is_proc = |dir: &OwnedFd| rustix::fs::fstatfs(dir).is_ok_and(|stats| stats.f_type == PROC_SUPER_MAGIC);
        let dir = dir.filter(is_proc).ok_or_else(|| error!(Protocol, "the request needs a descriptor of /proc"))?;
        *self.processes.lock() = Some(Processes { dir, names: HashMap::new() });
        Ok(())
    }

    pub fn processes(&self) -> Option<OwnedFd> {
        self.processes.lock().as_ref()?.dir.try_clone().ok()
    }

    pub fn has_processes(&self) -> bool {
        self.processes.lock().is_some()
    }

    /// The time since the step's last change, if it has any.
    pub fn quiet_for(&self) -> Option<Duration> {
        Some(self.current.lock().last_change?.elapsed())
    }

    /// Waits for the pause after the next change.
    pub fn skip_pause(&self) {
        self.current.lock().last_change = None;
    }

    pub fn peek(&self) -> Work {
        self.current.lock().work()
    }

    /// Ends the step.
    pub fn take(&self) -> Work {
        let ended = std::mem::take(&mut *self.current.lock());
        ended.work()
    }
}

impl ChangeObserver for Activity {
    fn changed(&self, thread: u32, written: Option<FileId>, path: &dyn Fn() -> PathBuf) {
        let mut step = self.current.lock();
        step.touch();
        if step.writers.len() >= MAX_PATHS {
            step.writers.clear();
        }
        if thread == 0 || written.is_some_and(|file| !step.writers.insert(Writer { thread, file })) {
            return;
        }
        drop(step);
        let Some(program) = self.processes.lock().as_mut().and_then(|processes| processes.name(thread)) else { return };
        let path = path();
        let path = path.as_os_str().as_bytes();
        let path = build_directory_above(path).unwrap_or(path);
        let mut step = self.current.lock();
        add_program(&mut step.touch().programs, &program);
        if let Some(programs) = step.paths.get_mut(path) {
            add_program(programs, &program);
        } else if step.paths.len() < MAX_PATHS && step.path_bytes < MAX_PATH_BYTES {
            step.path_bytes += path.len();
            step.paths.insert(path.to_vec(), vec![program]);
        }
    }
}

fn add_program(programs: &mut Vec<String>, program: &str) {
    if programs.len() < MAX_PROGRAMS && programs.iter().all(|known| known != program) {
        programs.push(program.to_owned());
    }
}

/// A sandbox's /proc. Only `status` and `comm` are read, since other files take locks that a waiting caller may hold.
struct Processes {
    dir: OwnedFd,
    /// The `comm` of each recent thread's process. It is read each time, because exec changes the name and keeps the id.
    names: HashMap<u32, File>,
}

impl Processes {
    fn name(&mut self, thread: u32) -> Option<String> {
        if let Some(name) = self.names.get(&thread).and_then(read_name) {
            return Some(name);
        }
        let mut status = [0; 512];
        let len = self.open(&format!("{thread}/status"))?.read(&mut status).ok()?;
        let status = String::from_utf8_lossy(status.get(..len)?);
        let process: u32 = status.lines().find_map(|line| line.strip_prefix("Tgid:\t"))?.parse().ok()?;
        let file = self.open(&format!("{process}/comm"))?;
        if self.names.len() >= MAX_THREADS {
            self.names.clear();
        }
        let name = read_name(&file);
        self.names.insert(thread, file);
        name
    }

    fn open(&self, path: &str) -> Option<File> {
        let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        rustix::fs::openat2(&self.dir, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty(), confined)
            .ok()
            .map(File::from)
    }
}

/// Returns the first word, since programs such as npm put their arguments into their name.
fn read_name(comm: &File) -> Option<String> {
    let mut name = [0; 16];
    let len = comm.read_at(&mut name, 0).ok()?;
    String::from_utf8_lossy(name.get(..len)?).split_whitespace().next().map(str::to_owned)
}
