//! [`Site`]: branches, merges, runs and undos with one interface, in a volume or in tracked directories.

use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use nexus_hostfs::{Branch, Budget, HostFs, Recorder, Tree};
use tempfile::TempDir;

use super::*;

/// Longer than a tick of the clock that stamps files. Starting a real sandbox takes longer still.
const TICK: Duration = Duration::from_millis(11);

pub type AnyDir = Dir<dyn nexus_kernel::FileSystem>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Volume,
    /// A tracked directory with its defaults.
    Live,
    /// A tracked directory whose branches are frozen, and in whose runs every renamed directory counts as too large to save.
    Frozen,
}

/// Runs a test for each kind of directory, and fails after all have run.
pub fn everywhere(test: impl Fn(Kind) + Sync) {
    let fails = |kind: &Kind| {
        let thread = std::thread::Builder::new().name(format!("{kind:?}"));
        let run = || {
            test(*kind);
            differences::assert_none_unexpected();
        };
        std::thread::scope(|scope| thread.spawn_scoped(scope, run).unwrap().join().is_err())
    };
    let failed: Vec<_> = [Kind::Volume, Kind::Live, Kind::Frozen].into_iter().filter(fails).collect();
    assert_eq!(failed, []);
}

/// A change as `git diff --name-status` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct Status(pub String);

impl Status {
    fn new(status: ChangeStatus, from: Option<&[u8]>, path: &[u8]) -> Status {
        let from = from.map(|from| lossy(from) + ">").unwrap_or_default();
        Status(format!("{}:{from}{}", format!("{status:?}").remove(0), lossy(path)))
    }

    fn of_tracked(changes: &[nexus_hostfs::Change]) -> Vec<Status> {
        changes.iter().map(|it| Status::new(it.status(), it.old_path.as_deref(), &it.path)).collect()
    }
}

impl From<PathChange> for Status {
    fn from(change: PathChange) -> Status {
        let from = change.old_path.as_ref().map(|from| from.as_os_str().as_bytes());
        Status::new(change.status, from, change.path.as_os_str().as_bytes())
    }
}

#[derive(Debug, Default, PartialEq)]
pub struct Merged {
    pub changes: Vec<Status>,
    pub conflicts: Vec<Conflict>,
    pub resolved: Vec<Conflict>,
    pub left_out: Vec<PathBuf>,
    pub notes: Vec<String>,
}

pub struct Compared {
    pub changes: Vec<Status>,
    pub line_counts: Vec<Option<(u64, u64)>>,
    pub patch: Vec<u8>,
    pub binary_patch: Vec<u8>,
    pub omitted: Vec<PathBuf>,
}

impl From<Diff> for Compared {
    fn from(diff: Diff) -> Compared {
        let (mut patch, mut binary_patch) = (Vec::new(), Vec::new());
        diff.write_patch(&mut patch).unwrap();
        let omitted = diff.write_binary_patch(&mut binary_patch).unwrap().into_iter().map(|one| one.path).collect();
        let line_counts = diff.changes.iter().map(|change| diff.line_counts(change)).collect();
        Compared {
            changes: diff.changes.into_iter().map(Status::from).collect(),
            line_counts,
            patch,
            binary_patch,
            omitted,
        }
    }
}

impl From<nexus_hostfs::Diff> for Compared {
    fn from(diff: nexus_hostfs::Diff) -> Compared {
        let (mut patch, mut binary_patch) = (Vec::new(), Vec::new());
        diff.write_patch(&mut patch, false).unwrap();
        let omitted = diff.write_patch(&mut binary_patch, true).unwrap().into_iter().map(|(path, _)| path).collect();
        let line_counts = diff.changes.iter().map(|change| change.line_counts()).collect();
        Compared { changes: Status::of_tracked(&diff.changes), line_counts, patch, binary_patch, omitted }
    }
}

/// Paths from the run's directory, separated by spaces.
#[derive(Debug, Default, PartialEq)]
pub struct Undone {
    pub restored: String,
    pub kept: String,
}

struct Unlimited;

impl Budget for Unlimited {
    fn take(&self, _: u64) -> bool {
        true
    }

    fn give_back(&self, _: u64) {}
}

pub enum Site {
    Volume(Box<Fixture>),
    Tracked(Host),
}

pub struct Host {
    kind: Kind,
    owner: Arc<HostFs>,
    branches: RefCell<BTreeMap<String, Tree>>,
    homes: Cell<u64>,
    temp: TempDir,
    /// On another file system, so that the owner's own record adds no hard links.
    _owner_record: TempDir,
}

fn erased<F: nexus_kernel::FileSystem + 'static>(dir: Dir<F>) -> AnyDir {
    Dir { fs: dir.fs, id: dir.id, _branch: dir._branch }
}

fn served(recorder: &Arc<Recorder>) -> AnyDir {
    Dir { fs: HostFs::new(recorder.clone()).unwrap(), id: FileId::ROOT, _branch: None }
}

fn tracked_filter(filter: &PathFilter) -> nexus_hostfs::Filter {
    let paths = filter.paths.iter().map(|path| nexus_history::rules::path::parse(path).unwrap()).collect();
    nexus_hostfs::Filter { paths, exclude: filter.exclude.clone(), all: filter.all, ..Default::default() }
}

impl Host {
    fn path_of(&self, dir: FileId) -> PathBuf {
        match nexus_services::TrackedFiles::names(&*self.owner, dir).pop() {
            Some((parent, name)) => self.path_of(parent).join(OsStr::from_bytes(&name)),
            None => self.temp.path().canonicalize().unwrap().join("root"),
        }
    }

    fn new_home(&self) -> PathBuf {
        let home = self.temp.path().join(self.homes.replace(self.homes.get() + 1).to_string());
        std::fs::create_dir(&home).unwrap();
        home
    }

    fn recorder(&self, tree: Tree) -> Result<(Arc<Recorder>, PathBuf)> {
        let home = self.new_home();
        Ok((Recorder::open(tree, &home, Arc::new(Unlimited))?, home))
    }
}

impl Site {
    pub fn new(kind: Kind) -> Site {
        if kind == Kind::Volume {
            return Site::Volume(Box::new(Fixture::new()));
        }
        let (temp, record) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let root = temp.path().canonicalize().unwrap().join("root");
        std::fs::create_dir(&root).unwrap();
        let owner =
            HostFs::new(Recorder::open(Tree::open(&root, None).unwrap(), record.path(), Arc::new(Unlimited)).unwrap())
                .unwrap();
        Site::Tracked(Host {
            kind,
            owner,
            branches: RefCell::default(),
            homes: Cell::new(0),
            temp,
            _owner_record: record,
        })
    }

    /// Where programs would see the root.
    pub fn mount_point(&self) -> PathBuf {
        if let Site::Tracked(host) = self { host.path_of(FileId::ROOT) } else { "/mnt".into() }
    }

    pub fn root(&self) -> AnyDir {
        match self {
            Site::Volume(fixture) => erased(fixture.root()),
            Site::Tracked(host) => Dir { fs: host.owner.clone(), id: FileId::ROOT, _branch: None },
        }
    }

    /// Creates a directory in the root, and runs a script in it.
    pub fn dir(&self, name: &str, script: &str) -> AnyDir {
        self.root().run(&format!("mkdir {name}"));
        let dir = self.root().at(name);
        dir.run(script);
        dir
    }

    pub fn branch(&self, of: &AnyDir, name: &str) -> AnyDir {
        let host = match self {
            Site::Volume(fixture) => return erased(fixture.branch(&Dir { id: of.id, ..fixture.root() }, name)),
            Site::Tracked(host) => host,
        };
        let (dir, home) = (host.path_of(of.id), host.new_home());
        if host.kind == Kind::Frozen {
            Branch::create_frozen(&dir, &home).unwrap();
        }
        let tree = Tree::open(&dir, Some(Branch::open(&dir, &home, Arc::new(Unlimited)).unwrap())).unwrap();
        host.branches
            .borrow_mut()
            .extend([(name.to_owned(), tree.clone()), (format!("{name}/.."), Tree::open(&dir, None).unwrap())]);
        served(&host.recorder(tree).unwrap().0)
    }

    /// Returns a directory and its branch `b`, after running `base` before branching and one script on each side. Theirs
    /// runs first, because a live branch would see ours.
    pub fn fork(&self, base: &str, ours: &str, theirs: &str) -> (AnyDir, AnyDir) {
        let dir = self.dir("top", base);
        let branch = self.branch(&dir, "b");
        branch.run(theirs);
        dir.run(ours);
        (dir, branch)
    }

    pub fn try_merge(&self, name: &str, options: &MergeOptions) -> std::result::Result<Merged, String> {
        let host = match self {
            Site::Volume(fixture) => {
                let report = fixture.snapshots().merge(name, options).map_err(|error| error.to_string())?;
                let MergeReport { changes, conflicts, resolved, left_out, notes, .. } = report;
                return Ok(Merged {
                    changes: changes.into_iter().map(Status::from).collect(),
                    conflicts,
                    resolved,
                    left_out,
                    notes,
                });
            }
            Site::Tracked(host) => host,
        };
        let MergeOptions { prefer, markers, again, dry_run, .. } = *options;
        let branches = host.branches.borrow();
        let new_recorder = &|| host.recorder(branches[&format!("{name}/..")].clone());
        let filter = &tracked_filter(&options.filter);
        let request =
            nexus_hostfs::MergeRequest { filter, prefer, markers, again, dry_run, is_open: &|_| false, new_recorder };
        let outcome = nexus_hostfs::merge(&branches[name], &request).map_err(|error| error.to_string())?;
        let nexus_hostfs::MergeOutcome { changes, conflicts, resolved, left_out, notes, failures, refusal, .. } =
            outcome;
        match refusal {
            Some(refusal) => Err(refusal.to_string()),
            None if !failures.is_empty() => Err(format!("{failures:?}")),
            None => Ok(Merged { changes: Status::of_tracked(&changes), conflicts, resolved, left_out, notes }),
        }
    }

    /// Merges the branch `b`, which must succeed.
    #[track_caller]
    pub fn merge(&self, filter: PathFilter) -> Merged {
        let report = self.try_merge("b", &MergeOptions { filter, ..MergeOptions::default() }).unwrap();
        assert_eq!(report.conflicts, []);
        report
    }

    pub fn diff(&self, branch: &str, filter: PathFilter) -> Compared {
        match self {
            Site::Volume(fixture) => fixture.diff(branch, filter).into(),
            Site::Tracked(host) => {
                nexus_hostfs::Diff::of_branch(&host.branches.borrow()[branch], &tracked_filter(&filter)).unwrap().into()
            }
        }
    }

    pub fn start_run(&self, owner: AnyDir) -> SiteRun<'_> {
        match self {
            Site::Volume(fixture) => {
                let run = undo::Run::start(fixture, Dir { id: owner.id, ..fixture.root() });
                fixture.snapshots().keep_versions(&run.snapshot).unwrap();
                SiteRun { owner, agent: erased(run.agent.at("")), record: RunRecord::Volume(fixture, Box::new(run)) }
            }
            Site::Tracked(host) => {
                let tree = Tree::open(&host.path_of(owner.id), None).unwrap();
                let (recorder, home) = host.recorder(tree.clone()).unwrap();
                if host.kind == Kind::Frozen {
                    recorder.save_moved_directories_up_to(0);
                }
                std::thread::sleep(TICK);
                SiteRun {
                    owner,
                    agent: served(&recorder),
                    record: RunRecord::Tracked { host, tree, recorder, last_undo: RefCell::new(home) },
                }
            }
        }
    }

    pub fn assert_consistent(&self) {
        if let Site::Volume(fixture) = self {
            generated::assert_consistent(fixture);
        }
    }
}

/// A directory that an agent and the owner change in turns.
pub struct SiteRun<'a> {
    pub owner: AnyDir,
    pub agent: AnyDir,
    record: RunRecord<'a>,
}

enum RunRecord<'a> {
    Volume(&'a Fixture, Box<undo::Run<'a>>),
    Tracked { host: &'a Host, tree: Tree, recorder: Arc<Recorder>, last_undo: RefCell<PathBuf> },
}

impl SiteRun<'_> {
    /// Runs scripts that are separated by `|`, in turn as the agent and as the owner.
    pub fn play(&self, scripts: &str) {
        for (script, who) in scripts.split('|').zip([&self.agent, &self.owner].into_iter().cycle()) {
            self.change_hands();
            who.run(script);
        }
    }

    /// Lets the clock advance, without which a host cannot show that a file has been written.
    pub fn change_hands(&self) {
        if let RunRecord::Tracked { .. } = self.record {
            std::thread::sleep(TICK);
        }
    }

    pub fn diff(&self, filter: PathFilter) -> Compared {
        match &self.record {
            RunRecord::Volume(fixture, run) => fixture.diff(&run.snapshot.name, filter).into(),
            RunRecord::Tracked { recorder, .. } => {
                nexus_hostfs::Diff::of_run(recorder, 0, &tracked_filter(&filter)).unwrap().into()
            }
        }
    }

    pub fn undo(&self, dry_run: bool) -> Undone {
        match &self.record {
            RunRecord::Volume(fixture, run) => {
                let report = three_way::undo(fixture, run, dry_run, &|| ());
                let inner =
                    |paths: &[PathBuf]| listed(paths.iter().map(|path| path.iter().skip(2).collect::<PathBuf>()));
                Undone { restored: inner(&report.restored), kept: inner(&report.kept) }
            }
            RunRecord::Tracked { recorder, .. } => self.undo_tracked(recorder, dry_run),
        }
    }

    /// Takes back the last undo, which must have changed something.
    pub fn take_back(&self) {
        match &self.record {
            RunRecord::Volume(fixture, _) => {
                let before = fixture
                    .snapshots()
                    .list(false)
                    .unwrap()
                    .into_iter()
                    .filter(|it| it.kind == SnapshotKind::BeforeRestore);
                fixture.restore(&before.max_by_key(|snapshot| snapshot.created).unwrap().name, None);
            }
            RunRecord::Tracked { tree, last_undo, .. } => {
                let undo = Recorder::open(tree.clone(), &last_undo.borrow(), Arc::new(Unlimited)).unwrap();
                self.undo_tracked(&undo, false);
            }
        }
    }

    fn undo_tracked(&self, recorder: &Recorder, dry_run: bool) -> Undone {
        let RunRecord::Tracked { host, tree, last_undo, .. } = &self.record else { unreachable!() };
        let new_recorder = &|| host.recorder(tree.clone()).inspect(|(_, home)| drop(last_undo.replace(home.clone())));
        let request = nexus_hostfs::UndoRequest { paths: &[], since: 0, dry_run, is_open: &|_| false, new_recorder };
        let outcome = nexus_hostfs::undo(recorder, &request).unwrap();
        assert_eq!(outcome.failures, []);
        Undone {
            restored: listed(outcome.changes.iter().map(|change| &change.path)),
            kept: listed(outcome.kept.iter()),
        }
    }
}

fn listed(paths: impl Iterator<Item = impl AsRef<Path>>) -> String {
    paths.map(|path| path.as_ref().display().to_string()).collect::<Vec<_>>().join(" ")
}
