//! [`ViewSession`]: one open view. It keeps its viewpoint current, and records what the view opens and denies.

use std::collections::{HashMap, VecDeque};
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::model::{Author, JournalEntry, MAX_JOURNAL_PATH_BYTES};
use nexus_kernel::util::id_map::IdMap;
use nexus_kernel::{FileId, Ino};
use parking_lot::{Mutex, RwLock};

use super::Namespaces;
use super::open_files::OpenFile;
use super::place::Place;
use super::viewpoint::{BucketNames, Viewpoint};
use crate::api::{Connection, Event};
use crate::error::{Error, Result};
use crate::event_log::BRANCH_MARK;
use crate::principal::Principal;
use crate::steps::{ChangeObserver, Through};
use crate::tasks::Task;
use crate::tree::Tree;

/// How long the answers of conditions are used, since they can depend on the time.
const CONDITION_LIFETIME: Duration = Duration::from_millis(500);
/// Within this time, a denial that repeats the last one is not recorded. One system call can cause several.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How many lookups are remembered, and for how long, so that a file can be opened although it was replaced in between.
const RECENT_LOOKUPS: (usize, Duration) = (256, Duration::from_secs(2));
/// Most files whose reads are folded at a time.
const MAX_FOLDED_READS: usize = 100_000;

pub(crate) struct ViewSession {
    pub author: Author,
    pub tree: Tree,
    pub bucket_names: Arc<BucketNames>,
    pub(super) open_files: Mutex<IdMap<FileId, OpenFile>>,
    /// What the view was opened for, if a service did that.
    pub task: Option<Task>,
    pub principal: Principal,
    pub(super) observer: OnceLock<Arc<dyn ChangeObserver>>,
    service: Arc<Namespaces>,
    /// The principal's id when the view was opened.
    id: i64,
    /// The generation, if this is the view of a run.
    run: Option<u64>,
    /// The generation that the view ends with: that of its run, or of the run whose scope is all that the agent has.
    generation: Option<u64>,
    /// The view is closed once one of these services has been unloaded.
    needs: Vec<Weak<()>>,
    is_closed: AtomicBool,
    branch: Mutex<Option<Box<dyn Send + Sync>>>,
    current: RwLock<Current>,
    /// How often `current` was replaced.
    reloads: AtomicU64,
    /// When an open for reading was last recorded, by the path in its zone. It is used only if reads are folded.
    reads: Mutex<HashMap<(FileId, Vec<u8>), Instant>>,
    last_denial: Mutex<Option<(JournalEntry, Instant)>>,
    /// The regular files that were looked up last.
    recent: Mutex<VecDeque<(Instant, Arc<Place>)>>,
}

struct Current {
    revision: u64,
    loaded: Instant,
    viewpoint: Arc<Viewpoint>,
}

impl Current {
    fn at(&self, revision: u64) -> Option<Arc<Viewpoint>> {
        let has_conditions = self.viewpoint.policy.has_conditions();
        let is_valid = self.revision == revision && !(has_conditions && self.loaded.elapsed() > CONDITION_LIFETIME);
        is_valid.then(|| self.viewpoint.clone())
    }
}

impl ViewSession {
    pub(super) fn open(
        service: Arc<Namespaces>,
        principal: Principal,
        run: Option<u64>,
        task: Option<Task>,
        needs: Vec<Weak<()>>,
    ) -> Result<ViewSession> {
        let (mut tree, bucket_names) = (Tree::new(service.host.clone()), Arc::<BucketNames>::default());
        let (revision, policy) = (service.revision.current()?, service.policy(&principal, task.as_ref())?);
        let own_run = policy.agents.first().and_then(|agent| agent.record.run.as_ref()).filter(|_| run.is_some());
        if run.is_some() && own_run.is_none_or(|run| run.ended.is_some()) {
            return Err(Error::Denied(format!("{principal} has no run in progress")));
        }
        if let Some(task) = task.as_ref().filter(|task| task.identity.id != policy.id) {
            return Err(task.identity.removed());
        }
        if let (Principal::Agent(name), Some(_)) = (&principal, run) {
            tree = tree.with_tracked(service.tracked.lock().remove(name));
        }
        let name = task.as_ref().map_or_else(|| own_run?.branch.as_ref(), |task| task.branch.as_ref());
        let branch = name.map(|name| service.host.open_branch(name)).transpose()?;
        if let Some(branch) = &branch {
            tree = tree.with_branch(branch.home, branch.root);
            if task.as_ref().is_none_or(|task| !task.is_snapshot) {
                tree = tree.with_mount_points()?;
            }
            tree.journal(branch.root.zone())?;
        }
        let unregistered = policy.agents.first().filter(|agent| agent.record.limits.is_none() && task.is_none());
        let generation = run.or(unregistered.map(|agent| agent.record.generation));
        let (id, viewpoint) = (policy.id, Arc::new(Viewpoint::new(policy, tree.clone(), bucket_names.clone())));
        let author = task.as_ref().and_then(|task| task.author.clone()).unwrap_or_else(|| principal.to_string());
        let session = ViewSession {
            task,
            author: Author { principal: author, generation: run.unwrap_or(0) },
            tree,
            bucket_names,
            open_files: Mutex::default(),
            service,
            principal,
            observer: OnceLock::new(),
            id,
            run,
            generation,
            needs,
            is_closed: AtomicBool::new(false),
            branch: Mutex::new(branch.map(|branch| branch.guard)),
            current: RwLock::new(Current { revision, loaded: Instant::now(), viewpoint }),
            reloads: AtomicU64::new(0),
            reads: Mutex::default(),
            last_denial: Mutex::default(),
            recent: Mutex::default(),
        };
        session.viewpoint().map(|_| session)
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst) && self.needs.iter().all(|service| service.strong_count() > 0)
    }

    /// The agent whose current run this is the view of.
    pub(super) fn running_agent(&self) -> Option<&str> {
        let Principal::Agent(name) = &self.principal else { return None };
        (self.run.is_some() && self.viewpoint().is_ok()).then_some(name)
    }

    /// Closes the view, and ends its run. A second caller waits for the first.
    pub(crate) fn close(&self) {
        let mut branch = self.branch.lock();
        let was_open = self.is_open();
        self.is_closed.store(true, Ordering::SeqCst);
        // The branch can be removed from now on, and its journal with it.
        let copied = if was_open && self.tree.branch().is_some() { self.service.log.copy() } else { Ok(()) };
        branch.take();
        if let (true, Principal::Agent(name), Some(generation)) = (was_open, &self.principal, self.run)
            && let Err(error) = copied.and_then(|()| self.service.agents.end_run(name, generation))
        {
            tracing::warn!("cannot record the end of a run of {}: {error}", self.principal);
        }
    }

    /// Returns the principal's current rights. Fails if it has none at all, or if they cannot be confirmed.
    pub(crate) fn viewpoint(&self) -> Result<Arc<Viewpoint>> {
        if !self.is_open() {
            return Err(Error::Denied("the view is closed, because a service that it needs was unloaded".into()));
        }
        let revision = self.service.revision.current()?;
        let cached = self.current.read().at(revision);
        let viewpoint = cached.map_or_else(|| self.reload(revision), Ok)?;
        let policy = &viewpoint.policy;
        for agent in &policy.agents {
            agent.check_active(self.tree.clock())?;
        }
        let generation = policy.agents.first().map(|agent| agent.record.generation);
        if policy.id != self.id || self.generation.is_some() && self.generation != generation {
            return Err(Error::Denied(format!("{} has started a new generation", self.principal)));
        }
        Ok(viewpoint)
    }

    fn reload(&self, revision: u64) -> Result<Arc<Viewpoint>> {
        let mut current = self.current.write();
        if let Some(viewpoint) = current.at(revision) {
            return Ok(viewpoint);
        }
        let viewpoint = Arc::new(self.fresh_viewpoint()?);
        *current = Current { revision, loaded: Instant::now(), viewpoint: viewpoint.clone() };
        self.reloads.fetch_add(1, Ordering::SeqCst);
        Ok(viewpoint)
    }

    pub(super) fn fresh_viewpoint(&self) -> Result<Viewpoint> {
        let policy = self.service.policy(&self.principal, self.task.as_ref())?;
        Ok(Viewpoint::new(policy, self.tree.clone(), self.bucket_names.clone()))
    }

    pub(super) fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::SeqCst)
    }

    /// Records an open for reading, unless one at the same path was recorded within `window`.
    pub(super) fn record_read(&self, place: &Place, window: Duration) -> Result<()> {
        if self.tree.tracking(place.id).is_some_and(|tracked| !tracked.logs_reads) {
            return Ok(());
        }
        let entry = self.entry("open", Some(place), "read");
        if window.is_zero() {
            return self.note(entry);
        }
        let key = (place.id, entry.path.clone());
        if self.reads.lock().get(&key).is_some_and(|at| at.elapsed() < window) {
            return Ok(());
        }
        self.note(entry)?;
        let mut reads = self.reads.lock();
        if reads.len() >= MAX_FOLDED_READS {
            reads.clear();
        }
        reads.insert(key, Instant::now());
        Ok(())
    }

    /// Records that a file is sent to a client without an open. Fails if it may not be read.
    pub(crate) fn record_prefetch(&self, file: FileId) -> Result<()> {
        let place = self.viewpoint()?.locate(file)?;
        if !place.standing.rights.read {
            return Err(Error::Denied("the file may not be read".into()));
        }
        self.record(Event::PREFETCH_OP, &place, None, "")
    }

    /// Remembers where a regular file was found.
    pub(super) fn note_lookup(&self, place: Place) {
        let mut recent = self.recent.lock();
        recent.truncate(RECENT_LOOKUPS.0 - 1);
        recent.push_front((Instant::now(), Arc::new(place)));
    }

    /// Where a file was found a moment ago.
    pub(crate) fn recent_place(&self, file: FileId) -> Option<Arc<Place>> {
        let recent = self.recent.lock();
        let mut fresh = recent.iter().take_while(|(at, _)| at.elapsed() < RECENT_LOOKUPS.1);
        fresh.find(|(_, place)| place.id == file).map(|(_, place)| place.clone())
    }

    /// Records an event that no journal sees by itself: an open, or a change in an attached bucket or an offline zone.
    pub(super) fn record(&self, op: &str, place: &Place, target: Option<&Place>, detail: &str) -> Result<()> {
        let entry = self.entry(op, Some(place), detail);
        let target = target.map(|target| path_in_zone(&self.tree, target).1).or(entry.target);
        self.note(JournalEntry { target, ..entry })
    }

    /// See [`ChangeObserver::changed`].
    pub(super) fn report_change(&self, thread: u32, through: Through, place: &Place) {
        if let Some(observer) = self.observer.get() {
            observer.changed(thread, through, &|| self.tree.host_path(place.path()));
        }
    }

    pub(super) fn record_connection(&self, connection: &Connection) -> Result<()> {
        self.note(self.entry(connection.op(), None, &connection.to_string()))
    }

    /// Records a denial, unless the spool is full.
    pub(crate) fn record_denial(&self, place: Option<&Place>, detail: &str) {
        self.service.denials.fetch_add(1, Ordering::Relaxed);
        let (entry, mut last) = (self.entry("denied", place, detail), self.last_denial.lock());
        let is_repeat = last.as_ref().is_some_and(|(last, at)| *last == entry && at.elapsed() < REPEAT_INTERVAL);
        if !is_repeat && self.service.log.is_running() {
            *last = Some((entry.clone(), Instant::now()));
            if let Err(error) = self.note(entry) {
                tracing::debug!("cannot record a denial: {error}");
            }
        }
    }

    fn note(&self, entry: JournalEntry) -> Result<()> {
        if self.tree.tracked().is_some() { self.service.log.note_batched(entry) } else { self.service.log.note(entry) }
    }

    fn entry(&self, op: &str, place: Option<&Place>, detail: &str) -> JournalEntry {
        let (zone, path) = place.map(|place| path_in_zone(&self.tree, place)).unzip();
        let is_in_branch = place.is_some_and(|place| Some(place.id.zone()) == self.tree.branch());
        let workspace = self.task.as_ref().and_then(|task| task.workspace.as_ref()).filter(|_| is_in_branch);
        JournalEntry {
            target: workspace.map(|name| [BRANCH_MARK, name.as_bytes()].concat()),
            author: Some(self.author.clone()),
            op: op.to_owned(),
            ino: Ino(place.and_then(|place| place.key).map_or(0, |key| key.ino)),
            path: path.unwrap_or_default(),
            detail: detail.to_owned(),
            zone,
            ..JournalEntry::default()
        }
    }
}

fn path_in_zone(tree: &Tree, place: &Place) -> ([u8; 16], Vec<u8>) {
    let (zone, path) = place.in_zone();
    let mut path = tree.host_path(path).into_os_string().into_vec();
    path.truncate(MAX_JOURNAL_PATH_BYTES);
    (zone, path)
}
