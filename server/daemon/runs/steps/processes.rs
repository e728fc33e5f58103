//! [`Processes`]: names the processes of a sandbox, and tells a prompt's own from those that were running before it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags};

/// The most threads for which a descriptor stays open.
const MAX_THREADS: usize = 16;
const MAX_PROCESSES: usize = 4096;
const MAX_ANCESTORS: usize = 64;
/// The name of the program that agents run at each prompt.
const HOOK: &str = "nexus-prompt";

/// A sandbox's /proc. Only `status` and `comm` are read, since other files take locks that a waiting caller may hold.
pub(crate) struct Processes {
    pub dir: OwnedFd,
    threads: HashMap<u32, Thread>,
    /// Those that were running at the step's prompt, other than the agent that got it.
    earlier: HashSet<u32>,
}

struct Thread {
    /// That of its process. It is read each time, because exec changes the name and keeps the id.
    comm: File,
    is_earlier: bool,
}

pub(crate) struct Program {
    pub name: String,
    /// It, or a process that has started it, was running before the step's prompt.
    pub is_earlier: bool,
}

impl Thread {
    fn program(&self) -> Option<Program> {
        Some(Program { name: read_name(&self.comm)?, is_earlier: self.is_earlier })
    }
}

impl Processes {
    pub(super) fn new(dir: OwnedFd) -> Processes {
        Processes { dir, threads: HashMap::new(), earlier: HashSet::new() }
    }

    pub(super) fn program(&mut self, thread: u32) -> Option<Program> {
        if let Some(program) = self.threads.get(&thread).and_then(Thread::program) {
            return Some(program);
        }
        let process = self.status(thread, "Tgid:\t")?;
        let is_earlier = !self.earlier.is_empty() && self.lineage(process).any(|id| self.earlier.contains(&id));
        let found = Thread { comm: self.open(&format!("{process}/comm"))?, is_earlier };
        if self.threads.len() >= MAX_THREADS {
            self.threads.clear();
        }
        let program = found.program();
        self.threads.insert(thread, found);
        program
    }

    /// At a prompt, the hook is still waiting, and the agent is among its ancestors. Without a hook, no process counts as earlier.
    pub(super) fn begin_step(&mut self) {
        let mut all = HashSet::new();
        let mut own = HashSet::new();
        let listing = self.open(".").and_then(|dir| Dir::new(dir).ok());
        for entry in listing.into_iter().flatten().map_while(Result::ok).take(MAX_PROCESSES) {
            let Ok(id) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
            all.insert(id);
            if self.open(&format!("{id}/comm")).and_then(|comm| read_name(&comm)).as_deref() == Some(HOOK) {
                own.extend(self.lineage(id));
            }
        }
        self.earlier = if own.is_empty() { own } else { &all - &own };
        self.threads.clear();
    }

    pub(super) fn has_earlier_one_ended(&self) -> bool {
        self.earlier.iter().any(|id| self.open(&format!("{id}/comm")).is_none())
    }

    /// A process and its ancestors.
    fn lineage(&self, process: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(process), |id| self.status(*id, "PPid:\t")).take(MAX_ANCESTORS)
    }

    fn status(&self, thread: u32, label: &str) -> Option<u32> {
        let mut status = [0; 512];
        let len = self.open(&format!("{thread}/status"))?.read(&mut status).ok()?;
        String::from_utf8_lossy(status.get(..len)?).lines().find_map(|line| line.strip_prefix(label))?.parse().ok()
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
