//! [`Activity`]: when a run has changed something in its current step, and through which programs.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nexus_control::RawPath;
use nexus_errors::{CodedResult, error};
use nexus_history::rules::ignore::build_directory_above;
use nexus_services::steps::{ChangeObserver, Descriptor, Through};
use parking_lot::Mutex;
use rustix::fs::PROC_SUPER_MAGIC;
use serde::{Deserialize, Serialize};

use super::pauses::{Pauses, has_log_name};
use super::processes::{Processes, Program};
use crate::runs::{now_ns, now_sec};

/// The most paths whose programs one step records, and the most bytes in all of them.
const MAX_PATHS: usize = 10_000;
const MAX_PATH_BYTES: usize = 1 << 20;
/// The most programs of a step or a path.
const MAX_PROGRAMS: usize = 32;

/// A step in which something has changed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub first_change_sec: i64,
    pub last_change_ns: i64,
    pub programs: Vec<String>,
    /// Those of them that were running before the step's prompt, or were started by such a process.
    #[serde(default)]
    pub earlier_programs: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PathPrograms {
    /// From the volume's root. A build directory stands for all in it.
    pub path: RawPath,
    pub programs: Vec<String>,
}

/// What has happened in a step.
#[derive(Default)]
pub(crate) struct Work {
    pub summary: Option<Summary>,
    pub paths: Vec<PathPrograms>,
}

#[derive(Default)]
pub(crate) struct Activity {
    current: Mutex<CurrentStep>,
    processes: Mutex<Option<Processes>>,
    pauses: Mutex<Pauses>,
}

#[derive(Default)]
struct CurrentStep {
    summary: Option<Summary>,
    paths: HashMap<Vec<u8>, Vec<String>>,
    path_bytes: usize,
    /// Their further changes need no name.
    writers: HashSet<Writer>,
}

#[derive(PartialEq, Eq, Hash)]
struct Writer {
    thread: u32,
    descriptor: Descriptor,
}

impl CurrentStep {
    fn touch(&mut self) -> &mut Summary {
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
    pub(crate) fn adopted(work: Work) -> Activity {
        let mut step = CurrentStep::default();
        step.touch();
        step.summary = work.summary.or(step.summary);
        for PathPrograms { path, programs } in work.paths {
            step.paths.insert(path.0.as_os_str().as_bytes().to_vec(), programs);
        }
        let activity = Activity { current: Mutex::new(step), ..Activity::default() };
        activity.pauses.lock().last_change = Some(Instant::now());
        activity
    }

    /// Takes a descriptor of the sandbox's /proc.
    pub(crate) fn set_processes(&self, dir: Option<OwnedFd>) -> CodedResult<()> {
        let is_proc = |dir: &OwnedFd| rustix::fs::fstatfs(dir).is_ok_and(|stats| stats.f_type == PROC_SUPER_MAGIC);
        let dir = dir.filter(is_proc).ok_or_else(|| error!(Protocol, "the request needs a descriptor of /proc"))?;
        *self.processes.lock() = Some(Processes::new(dir));
        Ok(())
    }

    pub(crate) fn processes(&self) -> Option<OwnedFd> {
        self.processes.lock().as_ref()?.dir.try_clone().ok()
    }

    pub(super) fn has_processes(&self) -> bool {
        self.processes.lock().is_some()
    }

    /// Whether a process has ended that was running before the step's prompt.
    pub(super) fn has_earlier_process_ended(&self) -> bool {
        self.processes.lock().as_ref().is_some_and(Processes::has_earlier_one_ended)
    }

    /// The time since the step's last change, if it has any. A step begins after `pause`.
    pub(super) fn quiet_for(&self, pause: Duration) -> Option<Duration> {
        let mut pauses = self.pauses.lock();
        pauses.length = Some(pause);
        Some(pauses.last_change?.elapsed())
    }

    /// Waits for the pause after the next change.
    pub(super) fn skip_pause(&self) {
        self.pauses.lock().last_change = None;
    }

    pub(crate) fn peek(&self) -> Work {
        self.current.lock().work()
    }

    /// Ends the step.
    pub(crate) fn take(&self) -> Work {
        self.skip_pause();
        if let Some(processes) = self.processes.lock().as_mut() {
            processes.begin_step();
        }
        let ended = std::mem::take(&mut *self.current.lock());
        ended.work()
    }
}

impl ChangeObserver for Activity {
    fn changed(&self, thread: u32, through: Through, path: &dyn Fn() -> PathBuf) {
        let written = if let Through::Write(descriptor) = through { Some(descriptor.file) } else { None };
        self.pauses.lock().add_change(Instant::now(), written, path);
        let mut step = self.current.lock();
        step.touch();
        if step.writers.len() >= MAX_PATHS {
            step.writers.clear();
        }
        let is_named = match through {
            Through::Name => false,
            Through::ExclusiveCreation(descriptor) | Through::Write(descriptor) => {
                !step.writers.insert(Writer { thread, descriptor })
            }
            Through::Attributes(descriptor) => step.writers.contains(&Writer { thread, descriptor }),
        };
        if thread == 0 || is_named {
            return;
        }
        drop(step);
        let Some(Program { name: program, is_earlier }) =
            self.processes.lock().as_mut().and_then(|processes| processes.program(thread))
        else {
            return;
        };
        let path = path();
        let build_directory = build_directory_above(path.as_os_str().as_bytes());
        let overlaps = is_earlier && !has_log_name(&path) && build_directory.is_none();
        let path = build_directory.unwrap_or(path.as_os_str().as_bytes());
        let mut step = self.current.lock();
        add_program(&mut step.touch().programs, &program);
        if overlaps {
            add_program(&mut step.touch().earlier_programs, &program);
        }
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
