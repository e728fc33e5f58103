//! [`MountSet`]: the mounts of one volume, kept coherent with each other.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_fuse_transport::{Choice, Session, Transport};
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::{AttachedFileSystems, Layer, MountTable};
use nexus_kernel::{FileId, FileSystem, NexusFs, ZoneIndex};
use nexus_server::exports::{Exports, Location, OwnTree, RELEASE_DELAY, find_root};
use nexus_services::{View, ViewState};
use parking_lot::Mutex;

use super::connection::{Connection, RunSpec, SavedRun};
use super::helper::{Helper, SavedHelper};
use super::serve::{adopt, adopt_device, apply_options, start_on, start_on_device};
use super::{MountError, MountOptions, MountSpec, Mounted, SavedVolumeMount, is_root};
use crate::adapter::{
    AppendGate, Coherence, FuseHandler, WriteBackError, cache_names, map_owners, offer_replay, write_back_pages,
};
use crate::mounting::link;
use crate::restart::recovery::Shown;

/// The mounts of one volume, not counting the zones and buckets that are mounted inside them.
///
/// The first is a plain mount if zones and buckets can be mounted inside it. Every other mount serves them within its own
/// connection, through a [`MountTable`].
pub(crate) struct MountSet {
    volume: Arc<NexusFs>,
    exports: Arc<Exports>,
    appends: Arc<AppendGate>,
    /// The daemon only serves clients, so its paths start at the volume's root.
    is_mountless: bool,
    state: Mutex<State>,
}

/// One mount of a [`MountSet`].
pub(crate) struct VolumeMount {
    /// The FUSE connection.
    pub mounted: Arc<Mounted>,
    /// The mount's handle to the volume, which has its settings. Zones that are mounted inside it share that.
    pub fs: Arc<NexusFs>,
    /// The directory that is mounted.
    pub root: FileId,
    /// Whether it serves zones and attached buckets within its own connection.
    pub has_mount_table: bool,
    /// Whether the guards of hooks apply to it. `None` for a view, to which they always do.
    pub is_supervised: Option<bool>,
    /// Its options, as the user gave them.
    pub options: String,
    pub(super) subdir: PathBuf,
    is_first: bool,
    /// Whose view it is.
    principal: Option<String>,
    view: Option<ViewState>,
    handler: Arc<FuseHandler>,
}

/// A new handle to the volume, the tree on top of it, and the directory to mount.
type Prepared = (Arc<NexusFs>, Arc<dyn FileSystem>, FileId);

/// The view of a run. It is mounted in the run's own namespace, so the daemon knows only its connection.
pub(crate) struct RunView {
    pub session: Arc<Session>,
    /// `None` for the view of a hook or job, which does not outlive the daemon.
    pub spec: Option<RunSpec>,
    view: ViewState,
    root: FileId,
    fs: Arc<NexusFs>,
    pub handler: Arc<FuseHandler>,
}

impl RunView {
    fn connection(&self) -> Option<Connection> {
        let target = self.spec.as_ref()?.replaces.0.clone();
        Some(Connection { target, device: (0, 0), session: self.session.clone(), handler: self.handler.clone() })
    }
}

/// Keeps the view of a hook's or job's command in a [`MountSet`]. Unlike a run, it does not make the volume busy.
pub(crate) struct TaskView {
    set: Arc<MountSet>,
    run: Arc<RunView>,
}

impl AsRef<Session> for TaskView {
    fn as_ref(&self) -> &Session {
        &self.run.session
    }
}

impl Drop for TaskView {
    fn drop(&mut self) {
        self.set.forget_run(&self.run.fs, true);
    }
}

/// Counts the session of a client in a [`MountSet`].
pub(crate) struct CountedSession(Arc<MountSet>);

impl Drop for CountedSession {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.session_count -= 1;
        self.0.drop_what_is_unused(&mut state);
    }
}

#[derive(Default)]
struct State {
    /// Oldest first.
    mounts: Vec<Arc<VolumeMount>>,
    runs: Vec<Arc<RunView>>,
    /// The runs that have a view or are getting one.
    run_count: usize,
    /// The same for the commands of hooks and jobs, whose views are among `runs` too.
    task_count: usize,
    /// The sessions of clients.
    session_count: usize,
    /// The root of the first mount, which decides the inode numbers of all of them, even after it is gone.
    first_root: Option<FileId>,
    /// Runs while the first mount and another mount, run or session exist.
    helper: Option<Arc<Helper>>,
    /// The last mount has ended, so the daemon is exiting.
    is_closed: bool,
}

impl MountSet {
    /// An empty set.
    pub(crate) fn new(volume: Arc<NexusFs>) -> MountSet {
        MountSet {
            exports: Exports::new(volume.clone(), None),
            volume,
            appends: Arc::default(),
            is_mountless: false,
            state: Mutex::default(),
        }
    }

    /// A set that has sessions, but never a mount.
    pub(crate) fn mountless(volume: Arc<NexusFs>) -> MountSet {
        MountSet { is_mountless: true, ..MountSet::new(volume) }
    }

    pub(crate) fn is_mountless(&self) -> bool {
        self.is_mountless
    }

    /// Whether the last mount has ended.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Returns the set with the layer that guards the volume's owner.
    pub(crate) fn with_guards(self, guards: Arc<dyn Layer + Send + Sync>) -> MountSet {
        MountSet { exports: Exports::new(self.volume.clone(), Some(guards)), ..self }
    }

    /// What its mounts share with clients.
    pub(crate) fn exports(&self) -> &Arc<Exports> {
        &self.exports
    }

    /// The buckets that mounts with a mount table show.
    pub(crate) fn attached(&self) -> &Arc<AttachedFileSystems> {
        self.exports.attached()
    }

    /// All mounts, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<VolumeMount>> {
        self.state.lock().mounts.clone()
    }

    /// The locations of all mounts, oldest first. A mountless set has the root location instead.
    pub(crate) fn locations(&self) -> Vec<Location> {
        if self.is_mountless {
            return vec![self.exports.root_location()];
        }
        let locate = |mount: &Arc<VolumeMount>| Location {
            target: mount.mounted.target().to_owned(),
            subdir: mount.subdir.clone(),
            fs: mount.fs.clone(),
            is_plain: !mount.has_mount_table,
        };
        self.state.lock().mounts.iter().map(locate).collect()
    }

    /// Whether programs use a zone or attached bucket through a mount table: they have files of it open, or it holds
    /// the root of a mount or session.
    pub(crate) fn is_in_use(&self, index: ZoneIndex) -> bool {
        let mounts = self.all();
        let handlers = self.handlers();
        self.exports.is_in_use(index, || {
            mounts.iter().any(|mount| mount.root.zone() == index)
                || handlers.iter().any(|one| one.has_open_files_in(index))
        })
    }

    /// The handlers of all mounts and runs.
    pub(crate) fn handlers(&self) -> Vec<Arc<FuseHandler>> {
        let state = self.state.lock();
        state
            .mounts
            .iter()
            .map(|mount| &mount.handler)
            .chain(state.runs.iter().map(|run| &run.handler))
            .cloned()
            .collect()
    }

    /// Whether the volume is mounted with `writeback`. That mount is then the only one.
    pub(crate) fn has_writeback_cache(&self) -> bool {
        self.state.lock().first().is_some_and(|first| first.handler.has_writeback_cache())
    }

    /// Has Linux send the writes that it has cached for a mount with `writeback`.
    pub(crate) fn write_back(&self) -> Result<(), WriteBackError> {
        let mut caching = self.handlers().into_iter().filter(|handler| handler.has_writeback_cache());
        caching.try_for_each(|handler| write_back_pages(&handler, None).map(drop))
    }

    /// Whether a command is running under `nexus-fuse run`. The connection of one that has just exited gets time to end.
    pub(crate) fn has_runs(&self) -> bool {
        let deadline = Instant::now() + RELEASE_DELAY * 4;
        while self.state.lock().run_count > 0 {
            if Instant::now() >= deadline {
                return true;
            }
            std::thread::sleep(RELEASE_DELAY / 50);
        }
        false
    }

    /// The whole tree of the volume, with its zones and attached buckets.
    fn tree(&self) -> MountTable {
        self.exports.tree()
    }

    /// Mounts the volume, or the directory that `subdir=` names. Returns once the mount answers. `spec.coherence` is
    /// ignored, and `options` is the text that `spec.options` was parsed from.
    pub(crate) fn mount(&self, spec: MountSpec, options: &str) -> Result<Arc<VolumeMount>, MountError> {
        self.mount_view(spec, options, None)
    }

    /// Like [`MountSet::mount`], or with `view` for what a user or agent may see.
    pub(crate) fn mount_view(
        &self,
        mut spec: MountSpec,
        options: &str,
        view: Option<&View>,
    ) -> Result<Arc<VolumeMount>, MountError> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(refusal(&spec.target, error!(Unavailable, "the volume's daemon is exiting; try again")));
        }
        if self.is_mountless {
            let reason =
                "`nexus-fuse serve` has the volume open: mount it with --server, or serve it with `mount --serve`";
            return Err(refusal(&spec.target, error!(InvalidState, "{reason}")));
        }
        // Changes wait for the first mount's invalidations, which an agent must not be able to hold up.
        if spec.options.principal.is_some() && view.is_none() || view.is_some() && state.first_root.is_none() {
            return Err(refusal(&spec.target, error!(InvalidState, "a view needs the volume to be mounted first")));
        }
        spec.options.principal = view.map(|view| view.author().principal);
        let subdir = spec.options.relative_subdir();
        let (fs, tree, root) = self.prepare(&spec, view)?;
        // fusermount3 runs as root, and Linux keeps even root out of a user's mount without `allow_other`.
        let can_nest = is_root() || spec.options.lets_others_in(false);
        // With `writeback` there is nothing to nest.
        let can_nest = can_nest || spec.options.writeback;
        let is_supervised = view.is_none().then_some(spec.options.supervised);
        // A plain mount sees no opens.
        let is_plain =
            state.first_root.is_none() && can_nest && root.zone() == ZoneIndex(0) && !spec.options.supervised;
        spec.coherence = if is_plain { Coherence::Sole } else { Coherence::Shared };
        if !is_plain && matches!(spec.options.transport, None | Some(Choice::Auto)) {
            // Over io_uring, a call that waits for another machine holds up those queued behind it.
            spec.options.transport = Some(Choice::Only(Transport::Device));
        }
        let lookup_cache = spec.options.lookup_cache;
        let served: Arc<dyn FileSystem> = if is_plain { fs.clone() } else { tree };
        let mounted = self
            .start_helper(&mut state, &spec.target)
            .and_then(|()| self.allow_changes(!spec.options.is_read_only(), &spec.target))
            .and_then(|()| start_on(spec, served, fs.clone(), (root, state.first_root)));
        let (mounted, handler) = mounted.inspect_err(|_| {
            fs.remove_invalidation_sinks();
            self.drop_what_is_unused(&mut state);
        })?;
        self.connect(&handler, view, lookup_cache);
        let (is_first, has_mount_table) = (state.first_root.is_none(), !is_plain);
        let mounted = Arc::new(VolumeMount {
            mounted: Arc::new(mounted),
            options: options.to_owned(),
            subdir,
            fs,
            root,
            has_mount_table,
            is_supervised,
            is_first,
            principal: view.map(|view| view.author().principal),
            view: view.map(View::state),
            handler,
        });
        state.first_root.get_or_insert(root);
        state.mounts.push(mounted.clone());
        link::mounted(&mounted.mounted, mounted.principal.clone().map_or(Shown::Volume, Shown::View), options);
        Ok(mounted)
    }

    /// A new handle to the volume, and the whole tree on top of it.
    fn new_table(&self, options: &MountOptions, view: Option<&View>) -> OwnTree {
        let own = self.exports.own_tree(view);
        apply_options(&own.fs, options);
        own.fs.set_mount_read_only(options.is_read_only());
        own
    }

    /// Builds what a mount serves.
    fn prepare(&self, spec: &MountSpec, view: Option<&View>) -> Result<Prepared, MountError> {
        let OwnTree { fs, table } = self.new_table(&spec.options, view);
        let dir = spec.options.subdir.as_deref().unwrap_or(Path::new("/"));
        let root = resolve_root(&*table, dir)?;
        let Some(view) = view else {
            return Ok((fs, if spec.options.supervised { self.exports.guard(table) } else { table }, root));
        };
        let (tree, root) = view.wrap(table, dir).map_err(|error| refusal(&spec.target, error.into()))?;
        Ok((fs, tree, root))
    }

    /// Serves the view of a run on `device`, which its sandbox has mounted as `spec` says.
    pub(crate) fn serve_run(
        &self,
        run: RunSpec,
        spec: &MountSpec,
        view: &View,
        device: OwnedFd,
    ) -> Result<Arc<RunView>, MountError> {
        // Outside the sandbox, a tracked directory is no nosuid mount.
        let drops_set_id = view.tracked().is_some() && rustix::process::geteuid().is_root();
        self.serve_device(Some(run), spec, view, (device, drops_set_id))
    }

    /// Serves the view of a task as [`MountSet::serve_run`] does. With `drops_set_id`, it can make no setuid file.
    pub(crate) fn serve_task(
        self: &Arc<Self>,
        spec: &MountSpec,
        view: &View,
        device: OwnedFd,
        drops_set_id: bool,
    ) -> Result<TaskView, MountError> {
        self.serve_device(None, spec, view, (device, drops_set_id)).map(|run| TaskView { set: self.clone(), run })
    }

    fn serve_device(
        &self,
        run: Option<RunSpec>,
        spec: &MountSpec,
        view: &View,
        connection: (OwnedFd, bool),
    ) -> Result<Arc<RunView>, MountError> {
        let is_task = run.is_none();
        let (fs, tree, root) = self.prepare(spec, Some(view))?;
        let first_root = {
            let mut state = self.state.lock();
            let first_root =
                state.first_root.or(self.is_mountless.then_some(FileId::ROOT)).filter(|_| !state.is_closed);
            let first_root = first_root.ok_or_else(|| refusal(&spec.target, nexus_server::exiting()))?;
            self.start_helper(&mut state, &spec.target)?;
            *state.count(is_task) += 1;
            first_root
        };
        // Without the lock, because the handshake waits for the client.
        let started = start_on_device(spec, (tree, fs.clone()), (root, first_root), connection);
        let (session, handler) = started.inspect_err(|_| self.forget_run(&fs, is_task))?;
        Ok(self.add_run(
            RunView { session: Arc::new(session), spec: run, view: view.state(), root, fs, handler },
            spec,
            view,
        ))
    }

    /// Orders a new connection's appends with those of the others, and lets it cache names if it is to.
    fn connect(&self, handler: &Arc<FuseHandler>, view: Option<&View>, lookup_cache: Option<bool>) {
        handler.share_appends(&self.appends);
        if lookup_cache.unwrap_or(view.is_some())
            && let Some(rights) = view.map_or(Some(None), |view| view.rights().map(Some))
        {
            cache_names(handler, rights);
        }
    }

    fn add_run(&self, run: RunView, spec: &MountSpec, view: &View) -> Arc<RunView> {
        view.branch().map(|branch| run.handler.sink(branch));
        // Root starts the tasks of other users without a user namespace.
        if run.spec.is_some() || !rustix::process::geteuid().is_root() {
            map_owners(&run.handler);
        }
        self.connect(&run.handler, Some(view), spec.options.lookup_cache);
        if run.spec.is_some()
            && let Some(names) = view.names()
        {
            offer_replay(&run.handler, names);
        }
        let run = Arc::new(run);
        self.state.lock().runs.push(run.clone());
        run
    }

    /// Takes the view of a run out of the set, once its connection has ended.
    pub(crate) fn remove_run(&self, run: &RunView) {
        self.forget_run(&run.fs, false);
    }

    fn forget_run(&self, fs: &Arc<NexusFs>, is_task: bool) {
        let mut state = self.state.lock();
        state.runs.retain(|run| !Arc::ptr_eq(&run.fs, fs));
        *state.count(is_task) -= 1;
        fs.remove_invalidation_sinks();
        self.drop_what_is_unused(&mut state);
    }

    /// Counts the session of a client of `dir` as a user of the volume, until the result is dropped.
    pub(crate) fn add_session(self: &Arc<Self>, dir: &Path) -> CodedResult<CountedSession> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(nexus_server::exiting());
        }
        self.start_helper(&mut state, dir)?;
        state.session_count += 1;
        Ok(CountedSession(self.clone()))
    }

    /// Takes a mount that has ended out of the set. Returns how many remain.
    pub(crate) fn remove(&self, mount: &Arc<VolumeMount>) -> usize {
        let mut state = self.state.lock();
        state.mounts.retain(|other| !Arc::ptr_eq(other, mount));
        mount.fs.remove_invalidation_sinks();
        link::unmounted(&mount.mounted);
        mount.handler.set_blocking_invalidator(None);
        self.drop_what_is_unused(&mut state);
        state.is_closed = state.mounts.is_empty();
        state.mounts.len()
    }

    /// Makes one mount read-only or writable. The volume is read-only while all its mounts are.
    pub(crate) fn set_read_only(&self, mount: &VolumeMount, read_only: bool) -> Result<(), MountError> {
        let mut state = self.state.lock();
        self.allow_changes(!read_only, mount.mounted.target())?;
        mount.fs.set_mount_read_only(read_only);
        self.drop_what_is_unused(&mut state);
        Ok(())
    }

    /// Has the mounts with a mount table look a directory up again, because a zone or bucket was mounted on it or
    /// unmounted from it. This waits for the first mount's lock of the directory's parent, and so for any change in it.
    /// Clients drop their caches too.
    pub(crate) fn invalidate_mount_point(&self, mount_point: FileId) {
        self.exports.invalidate_sessions();
        let Ok((dir, name)) = self.volume.parent_and_name(mount_point) else { return };
        let first = self.state.lock().first().filter(|first| first.has_mount_table).cloned();
        first.iter().for_each(|first| first.handler.invalidate_mount_point(dir, &name));
        self.handlers().iter().for_each(|handler| handler.invalidate_cached_name(dir, &name));
    }

    fn allow_changes(&self, is_needed: bool, target: &Path) -> Result<(), MountError> {
        let result = if is_needed && self.volume.is_read_only() { self.volume.set_read_only(false) } else { Ok(()) };
        result.map_err(|error| MountError::Session { target: target.to_owned(), error: std::io::Error::other(error) })
    }

    fn start_helper(&self, state: &mut State, target: &Path) -> Result<(), MountError> {
        let Some(first) = state.first().filter(|_| state.helper.is_none()) else { return Ok(()) };
        // Every further mount, view and session passes here.
        if first.handler.has_writeback_cache() {
            combinations::check(Operation::Client, Situation::Writeback).map_err(|error| refusal(target, error))?;
        }
        let helper = Helper::start(&first.mounted.helper_target(&first.handler), first.mounted.notifier())
            .map_err(|error| MountError::Session { target: target.to_owned(), error })?;
        self.use_helper(state, helper);
        Ok(())
    }

    fn use_helper(&self, state: &mut State, helper: Helper) {
        let (Some(first), helper) = (state.first(), Arc::new(helper)) else { return };
        first.handler.set_blocking_invalidator(Some(helper.clone()));
        if !first.has_mount_table {
            self.volume.local_locks().set_mirror(Some(helper.clone()));
        }
        state.helper = Some(helper);
    }

    /// Stops the helper if it is no longer needed, and makes the volume read-only if no mount can change it.
    fn drop_what_is_unused(&self, state: &mut State) {
        let users = state.mounts.len() + state.run_count + state.task_count + state.session_count;
        if (state.first().is_none() || users < 2) && state.helper.take().is_some() {
            self.volume.local_locks().set_mirror(None);
            state.first().inspect(|first| first.handler.set_blocking_invalidator(None));
        }
        let is_read_only = |mount: &Arc<VolumeMount>| mount.fs.is_read_only();
        if !state.mounts.is_empty() && state.mounts.iter().all(is_read_only) {
            // Only the switch to writable can fail.
            let _ = self.volume.set_read_only(true);
        }
    }
}

/// Restarts.
impl MountSet {
    /// Whether the command of a hook or job is running.
    pub(crate) fn has_tasks(&self) -> bool {
        self.state.lock().task_count > 0
    }

    pub(crate) fn helper(&self) -> Option<Arc<Helper>> {
        self.state.lock().helper.clone()
    }

    /// Fails unless [`MountSet::adopt`] could rebuild every mount.
    pub(crate) fn check_restart(
        &self,
        open_view: impl Fn(&str, Option<u64>) -> nexus_services::Result<View>,
    ) -> CodedResult<()> {
        if !self.is_mountless && self.state.lock().first().is_none() {
            return Err(error!(InvalidState, "the volume's first mount, which has the daemon's settings, is gone"));
        }
        for mount in self.all() {
            let Some(principal) = &mount.principal else { continue };
            let dir = Path::new("/").join(&mount.subdir);
            let root = open_view(principal, None).and_then(|view| view.wrap(Arc::new(self.tree()), &dir));
            if !mount.handler.can_list_root() || root.ok().map(|(_, root)| root) != Some(mount.root) {
                let target = printable(mount.mounted.target());
                return Err(error!(InvalidState, "the view at {target} has lost its principal or directory")
                    .hint("unmount it first"));
            }
        }
        let runs = self.state.lock().runs.clone();
        for run in runs {
            let Some(RunSpec { agent, generation, .. }) = &run.spec else { continue };
            let Err(error) = open_view(&format!("agent:{agent}"), Some(*generation)) else { continue };
            // The connection of a command that has just exited gets time to end.
            std::thread::sleep(RELEASE_DELAY);
            if run.session.is_served() {
                return Err(error!(Busy, "the run of agent {} has lost its rights: {error}", printable(agent))
                    .hint("end its command first"));
            }
        }
        Ok(())
    }

    /// The connections of the runs.
    pub(crate) fn run_connections(&self) -> Vec<Connection> {
        self.state.lock().runs.iter().filter_map(|run| run.connection()).collect()
    }

    /// Returns the state of the runs, which must be paused.
    pub(crate) fn save_runs(&self) -> Vec<SavedRun> {
        let save = |run: &Arc<RunView>| {
            Some(SavedRun {
                connection: run.connection()?.save(),
                spec: run.spec.clone()?,
                processes: None,
                root: run.root,
                settings: run.fs.handover().save_mount(),
                view: run.view.save(),
            })
        };
        let runs = self.state.lock().runs.clone();
        runs.iter().filter_map(save).collect()
    }

    /// Adds a run of the previous daemon, after the mounts. It stays paused.
    pub(crate) fn adopt_run(&self, saved: SavedRun, spec: &MountSpec, view: &View) -> Result<Arc<RunView>, MountError> {
        let (fs, tree, root) = self.prepare(spec, Some(view))?;
        if root != saved.root {
            return Err(refusal(&spec.target, error!(NotFound, "the view has lost its directory")));
        }
        fs.handover().restore_mount(&saved.settings);
        view.state().restore(&saved.view).map_err(|error| refusal(&spec.target, error.into()))?;
        let first_root = self.state.lock().first_root.unwrap_or(FileId::ROOT);
        let (session, handler) = adopt_device(spec, (tree, fs.clone()), (root, first_root), saved.connection)?;
        self.state.lock().run_count += 1;
        let run = RunView { session: Arc::new(session), spec: Some(saved.spec), view: view.state(), root, fs, handler };
        Ok(self.add_run(run, spec, view))
    }

    /// Returns the state of the mounts, which must be paused.
    pub(crate) fn save(&self) -> Vec<SavedVolumeMount> {
        let save = |mount: &Arc<VolumeMount>| {
            Some(SavedVolumeMount {
                connection: mount.mounted.connection()?.save(),
                principal: mount.principal.clone(),
                source: mount.mounted.source().to_owned(),
                options: mount.options.clone(),
                root: mount.root,
                has_mount_table: mount.has_mount_table,
                settings: mount.fs.handover().save_mount(),
                view: mount.view.as_ref().map(ViewState::save),
            })
        };
        self.all().iter().filter_map(save).collect()
    }

    /// Adds a mount of the previous daemon, oldest first. It stays paused.
    pub(crate) fn adopt(
        &self,
        saved: SavedVolumeMount,
        view: Option<&View>,
        readdir32: bool,
    ) -> Result<Arc<VolumeMount>, MountError> {
        if let Some((view, state)) = view.zip(saved.view.as_ref()) {
            view.state().restore(state).map_err(|error| refusal(&saved.connection.target.0, error.into()))?;
        }
        let SavedVolumeMount { connection, principal, source, options: text, root, has_mount_table, settings, .. } =
            saved;
        let options = MountOptions { principal: principal.clone(), readdir32, ..MountOptions::parse(&text)? };
        let (subdir, is_supervised) = (options.relative_subdir(), view.is_none().then_some(options.supervised));
        let coherence = if has_mount_table { Coherence::Shared } else { Coherence::Sole };
        let spec = MountSpec { options, coherence, ..MountSpec::new(source, &connection.target.0) };
        let OwnTree { fs, table } = self.new_table(&spec.options, view);
        fs.handover().restore_mount(&settings);
        let tree: Arc<dyn FileSystem> = match view.map(|view| view.wrap(table.clone(), &Path::new("/").join(&subdir))) {
            Some(Ok((tree, found))) if found == root => tree,
            Some(_) => return Err(refusal(&spec.target, error!(NotFound, "the view has lost its directory"))),
            None if !has_mount_table => fs.clone(),
            None if spec.options.supervised => self.exports.guard(table),
            None => table,
        };
        let first_root = self.state.lock().first_root;
        let lookup_cache = spec.options.lookup_cache;
        let (mounted, handler) = adopt(spec, (tree, fs.clone()), (root, first_root), connection)?;
        self.connect(&handler, view, lookup_cache);
        let (mounted, is_first) = (Arc::new(mounted), first_root.is_none());
        let mount = Arc::new(VolumeMount {
            mounted,
            options: text,
            subdir,
            fs,
            root,
            has_mount_table,
            is_supervised,
            is_first,
            principal,
            view: view.map(View::state),
            handler,
        });
        let mut state = self.state.lock();
        state.first_root.get_or_insert(root);
        state.mounts.push(mount.clone());
        Ok(mount)
    }

    /// Takes over the helper of the first mount.
    pub(crate) fn adopt_helper(&self, saved: SavedHelper) -> std::io::Result<()> {
        let mut state = self.state.lock();
        if let Some(notifier) = state.first().map(|first| first.mounted.notifier()) {
            self.use_helper(&mut state, Helper::adopt(saved, notifier)?);
        }
        Ok(())
    }

    /// Stops the helper if only the previous daemon's tasks needed it.
    pub(crate) fn finish_adopting(&self) {
        self.drop_what_is_unused(&mut self.state.lock());
    }
}

impl State {
    fn count(&mut self, is_task: bool) -> &mut usize {
        if is_task { &mut self.task_count } else { &mut self.run_count }
    }

    fn first(&self) -> Option<&Arc<VolumeMount>> {
        self.mounts.first().filter(|mount| mount.is_first)
    }
}

fn refusal(target: &Path, reason: CodedError) -> MountError {
    MountError::Session { target: target.to_owned(), error: std::io::Error::other(reason) }
}

/// The directory that `subdir=` names. Symbolic links are not followed.
fn resolve_root(fs: &dyn FileSystem, path: &Path) -> Result<FileId, MountError> {
    find_root(fs, path).map_err(|error| MountError::Subdir { path: path.to_owned(), error })
}
