//! Tests of the records that a run keeps of its files, and of the batched events of a tracked directory.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fastrand::Rng;
use nexus_hostfs::{Branch, Budget, HostFs, Recorder, Tree};
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::journal_state;
use nexus_kernel::vfs::{MountTable, OpenFlags, Position, SetAttr};
use nexus_kernel::{Error, FileId, FileSystem, Result, ZoneIndex};
use nexus_services::api::{LogFilter, Request, Response, Scope};
use nexus_services::{Caller, MountMap, RunStart, Tracked, View};

use super::model::first_seed;
use super::runs::writing;
use super::{CTX, Fixture, mkdir, raw};

const DIRS: [&str; 5] = ["a", "b", "c", "conf", "vault"];
const FILES: [&str; 6] = ["x", "y", "z", "secret", "k.key", "fixed"];
const HIDDEN: [&str; 3] = ["secret", "*.key", "vault"];
const READ_ONLY: [&str; 2] = ["fixed", "conf/**"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Site {
    Volume,
    VolumeBranch,
    Tracked,
    TrackedBranch,
    /// A tracked directory that learns of the owner's changes from inotify.
    Watched,
}

struct Unlimited;

impl Budget for Unlimited {
    fn take(&self, _: u64) -> bool {
        true
    }

    fn give_back(&self, _: u64) {}
}

/// The project, as the run or the owner reaches it.
struct Side {
    fs: Arc<dyn FileSystem>,
    root: FileId,
}

impl Side {
    fn some_dir(&self, random: &mut Rng) -> FileId {
        let mut dir = self.root;
        for _ in 0..random.u8(..3) {
            dir = self.fs.lookup(CTX, dir, random.choice(DIRS).unwrap().as_bytes()).map_or(dir, |found| found.node);
        }
        dir
    }

    fn create(&self, dir: FileId, name: &[u8]) -> Result<FileId> {
        let (attr, opened) = self.fs.create(CTX, dir, name, 0o644, OpenFlags::WRITE)?;
        let write = || self.fs.write(CTX, attr.node, opened.handle, Position::End, b"text");
        let written = write().and(write());
        self.fs.release(CTX, attr.node, opened.handle).and(written).map(|_| attr.node)
    }

    fn open(&self, file: FileId, flags: OpenFlags) -> Result<()> {
        self.fs.release(CTX, file, self.fs.open(CTX, file, flags)?.handle)
    }

    fn change(&self, random: &mut Rng) -> Result<()> {
        let is_dir = random.u8(..4) == 0;
        let names: &[&str] = if is_dir { &DIRS } else { &FILES };
        let [(dir, name), to] = [(); 2].map(|()| (self.some_dir(random), random.choice(names).unwrap().as_bytes()));
        let fs = &self.fs;
        match random.u8(..10) {
            0..3 => {
                let mode = if random.bool() { RenameMode::Replace } else { RenameMode::Exchange };
                fs.rename(CTX, (dir, name), to, mode, false)
            }
            3 | 4 if is_dir => fs.rmdir(CTX, dir, name),
            _ if is_dir => fs.mknod(CTX, dir, name, NewKind::Directory, 0o755).map(drop),
            3 => fs.unlink(CTX, dir, name),
            4 => fs.link(CTX, fs.lookup(CTX, dir, name)?.node, to.0, to.1).map(drop),
            5 => fs.setattr(CTX, fs.lookup(CTX, dir, name)?.node, None, &SetAttr::TOUCH).map(drop),
            _ => self.create(dir, name).map(drop),
        }
    }

    /// Uses each file, which gives it a record.
    fn visit(&self, dir: FileId, levels: u8) -> Result<()> {
        let mut found = Vec::new();
        let handle = self.fs.opendir(CTX, dir)?;
        let listed = self.fs.readdir(CTX, dir, handle, 0, true, &mut |entry| {
            if !entry.name.starts_with(b".") {
                found.push(entry.node);
            }
            ControlFlow::Continue(())
        });
        for file in found {
            if self.fs.getattr(CTX, file, None).is_ok_and(|attr| attr.inode.is_dir()) && levels > 0 {
                let _ = self.visit(file, levels - 1);
            }
        }
        self.fs.releasedir(CTX, dir, handle).and(listed)
    }
}

struct World {
    run: Side,
    owner: Side,
    view: View,
    host: Option<Arc<HostFs>>,
    fixture: Fixture,
    _temp: tempfile::TempDir,
}

impl World {
    fn new(site: Site) -> World {
        World::with_scope(site, "/app")
    }

    /// The run gets only the directory `writable`. One below `/app` needs a tracked site.
    fn with_scope(site: Site, writable: &str) -> World {
        let fixture = Fixture::new("sqlite");
        let app = mkdir(fixture.owner(), FileId::ROOT, "app");
        fixture.add_user("bob");
        fixture.grant("bob", "viewer", "/app");
        fixture.grant("bob", "editor", "/app");
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().canonicalize().unwrap();
        let project = top.join("project");
        std::fs::create_dir_all(project.join(Path::new(writable).strip_prefix("/app").unwrap())).unwrap();
        let serve = |name: &str, branch| {
            let tree = Tree::open(&project, branch).unwrap();
            let recorder = Recorder::open(tree, &top.join(name), Arc::new(Unlimited)).unwrap();
            let fs = if site == Site::Watched && name == "run" {
                HostFs::new(recorder)
            } else {
                HostFs::unwatched(recorder)
            };
            fs.unwrap()
        };
        let host = match site {
            Site::Volume | Site::VolumeBranch => None,
            Site::Tracked | Site::Watched => Some(serve("run", None)),
            Site::TrackedBranch => {
                Some(serve("run", Some(Branch::open(&project, &top.join("branch"), Arc::new(Unlimited)).unwrap())))
            }
        };
        let branch = (site == Site::VolumeBranch).then_some("side");
        if let Some(name) = branch {
            fixture.volume.snapshots().create_branch(Some(app), name, None).unwrap();
        }
        let tracked = host.clone().map(|host| Tracked::new(app, host).unwrap());
        let scope = Scope {
            hide: HIDDEN.map(String::from).into(),
            read_only: READ_ONLY.map(String::from).into(),
            ..writing(writable)
        };
        let start = RunStart {
            agent: "fixer",
            owner: Some("bob"),
            scope: &scope,
            branch,
            keep_sec: 3600,
            tracked: tracked.as_ref(),
        };
        let services = fixture.volume.service_manager();
        services.begin_run(&Caller::OWNER, &start, &MountMap::identity()).unwrap();
        let view = services.open_view("agent:fixer", Some(1)).unwrap();
        let files = Arc::new(fixture.volume.fs().new_mount_as(view.author()));
        let base = Arc::new(MountTable::new(files, view.attached().unwrap_or_default()));
        let (fs, root) = view.wrap(base, Path::new("/app")).unwrap();
        let owner = match host {
            Some(_) => Side { fs: serve("owner", None), root: FileId::ROOT },
            None => Side { fs: fixture.volume.fs().clone(), root },
        };
        World { run: Side { fs, root }, owner, view, host, fixture, _temp: temp }
    }

    fn events(&self) -> Vec<String> {
        let request = Request::ReadLog { filter: LogFilter::default(), after: Some(0), wait_ms: 0 };
        let Response::Events(page) = self.fixture.ask(request) else { panic!() };
        let mut lines = Vec::new();
        for event in page.events {
            lines.push(event.path.map_or(event.op.clone(), |path| format!("{} {}", event.op, path.0.display())));
        }
        lines
    }
}

/// Takes the right to write away for a round, and lifts the patterns one by one.
fn change_rules(fixture: &Fixture, round: usize) {
    match round % 16 {
        7 => drop(fixture.ask(Request::Revoke {
            user: "bob".into(),
            relation: Some("editor".into()),
            path: raw("/app"),
        })),
        8 => fixture.grant("bob", "editor", "/app"),
        15 => {
            let pattern = [HIDDEN[0], READ_ONLY[0], HIDDEN[2]][round / 16].to_owned();
            fixture.volume.service_manager().lift_in_run("fixer", 1, &[pattern], &MountMap::identity()).unwrap();
        }
        _ => {}
    }
}

/// The seed chooses the calls, and the scheduler their order. Any call may fail.
fn race(site: Site, seed: u64) {
    let world = World::new(site);
    let World { run, owner, host, fixture, .. } = &world;
    let mut random = Rng::with_seed(seed);
    let untouched = run.create(run.root, b"untouched").unwrap();
    let verify = |round| {
        world.view.verify_records().unwrap_or_else(|error| panic!("{site:?}, seed {seed}, round {round}: {error}"))
    };
    let (sender, edited_names) = mpsc::channel();
    if let Some(host) = host {
        host.set_edit_listener(move |edit| drop(sender.send(edit.entry.name)));
    }
    for round in 0..48 {
        std::thread::scope(|scope| {
            for side in [run, owner] {
                let mut random = random.fork();
                scope.spawn(move || {
                    for _ in 0..6 {
                        let _ = side.change(&mut random);
                    }
                    if let Some(host) = host
                        && site != Site::Watched
                    {
                        host.refresh();
                    }
                });
            }
            scope.spawn(|| run.visit(run.root, 3));
            change_rules(fixture, round);
        });
        if site == Site::Watched {
            // Nothing may change while records are compared. The watch reports in order, so this is its last event.
            let mark = format!(".round-{round}");
            mkdir(&*owner.fs, owner.root, &mark);
            while edited_names.recv_timeout(Duration::from_secs(60)).unwrap() != mark.as_bytes() {}
        }
        verify(round);
        run.visit(run.root, 3).unwrap();
        assert_eq!(run.open(untouched, OpenFlags::WRITE).is_ok(), round % 16 != 7);
        // At least the two directories and the file.
        assert!(verify(round) >= 3);
    }
    fixture.verify_log();
}

#[test]
fn records_agree_with_fresh_decisions_after_racing_renames_links_and_changes_of_rules() {
    let seeds = if std::env::var_os("NEXUS_TEST_FULL").is_some() { 30 } else { 1 };
    for seed in (first_seed()..).take(seeds) {
        for site in [Site::Volume, Site::VolumeBranch, Site::Tracked, Site::TrackedBranch, Site::Watched] {
            race(site, seed);
        }
    }
}

#[test]
fn a_rename_or_a_link_by_the_owner_voids_a_record() {
    for site in [Site::Volume, Site::VolumeBranch, Site::Tracked] {
        let world = World::new(site);
        let World { run, owner, .. } = &world;
        let renamed = run.create(run.root, b"x").unwrap();
        let linked = run.create(run.root, b"y").unwrap();
        let below = run.create(mkdir(&*run.fs, run.root, "a"), b"z").unwrap();
        let is_read_only = |file, name: &[u8]| {
            run.fs.lookup(CTX, run.root, name).unwrap();
            run.open(file, OpenFlags::WRITE) == Err(Error::AccessDenied)
        };
        let Side { fs, root } = owner;
        fs.rename(CTX, (*root, b"x"), (*root, b"fixed"), RenameMode::Replace, false).unwrap();
        assert!(is_read_only(renamed, b"fixed"), "{site:?}");
        fs.unlink(CTX, *root, b"fixed").unwrap();
        fs.link(CTX, fs.lookup(CTX, *root, b"y").unwrap().node, *root, b"fixed").unwrap();
        assert!(is_read_only(linked, b"fixed"), "{site:?}");
        fs.rename(CTX, (*root, b"a"), (*root, b"conf"), RenameMode::Replace, false).unwrap();
        assert!(is_read_only(below, b"conf"), "{site:?}");
    }
}

#[test]
fn the_directories_that_lead_to_a_tracked_scope_follow_its_move() {
    let world = World::with_scope(Site::Tracked, "/app/a/b");
    let World { run, owner, host, .. } = &world;
    let find =
        |fs: &dyn FileSystem, dir: FileId, name: &str| fs.lookup(CTX, dir, name.as_bytes()).map(|attr| attr.node);
    find(&*run.fs, run.root, "a").unwrap();
    let from = find(&*owner.fs, owner.root, "a").unwrap();
    let to = mkdir(&*owner.fs, owner.root, "c");
    owner.fs.rename(CTX, (from, b"b"), (to, b"b"), RenameMode::Replace, false).unwrap();
    // These lookups stand in for the watch.
    let host: &HostFs = host.as_ref().unwrap();
    find(host, find(host, FileId::ROOT, "c").unwrap(), "b").unwrap();
    assert_eq!(find(&*run.fs, run.root, "a"), Err(Error::NotFound));
    find(&*run.fs, run.root, "c").unwrap();
}

#[test]
fn the_log_has_the_new_paths_below_a_renamed_directory() {
    for site in [Site::Volume, Site::VolumeBranch] {
        let world = World::new(site);
        let run = &world.run;
        let outer = mkdir(&*run.fs, run.root, "a");
        let inner = mkdir(&*run.fs, outer, "b");
        run.create(inner, b"x").unwrap();
        world.owner.fs.rename(CTX, (outer, b"b"), (outer, b"c"), RenameMode::Replace, false).unwrap();
        run.create(inner, b"y").unwrap();
        let events = world.events();
        assert!(events.iter().any(|line| line.starts_with("create") && line.ends_with("/a/c/y")), "{events:?}");
    }
}

#[test]
fn batched_events_need_no_command_and_keep_their_order_among_the_others() {
    let world = World::new(Site::Tracked);
    let World { run, fixture, .. } = &world;
    let root = fixture.volume.fs().router().zone(ZoneIndex(0)).unwrap();
    let before = read(&*root, journal_state).unwrap().next;
    let mut expected = world.events();
    for name in ["x", "y"] {
        let file = run.create(run.root, name.as_bytes()).unwrap();
        expected.extend([format!("create /app/{name}"), format!("write /app/{name}")]);
        // They fill several statements.
        for _ in 0..200 {
            run.open(file, OpenFlags::READ).unwrap();
            expected.push(format!("open /app/{name}"));
        }
        fixture.add_user(name);
        expected.push("admin".into());
    }
    assert_eq!(world.events(), expected);
    assert_eq!(read(&*root, journal_state).unwrap().next, before + 2);
    fixture.verify_log();
}

#[test]
fn batched_events_count_against_the_spool() {
    let world = World::new(Site::Tracked);
    let World { run, fixture, .. } = &world;
    let file = run.create(run.root, b"x").unwrap();
    fixture.ask(Request::ConfigureLog { retention_sec: None, spool_events: Some(10) });
    // The log's thread makes room once a second.
    let refusal = (0..10_000).find_map(|_| run.open(file, OpenFlags::READ).err());
    assert_eq!(refusal, Some(Error::QuotaExceeded));
    fixture.verify_log();
    run.open(file, OpenFlags::READ).unwrap();
}
