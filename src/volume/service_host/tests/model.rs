//! Compares views with a naive evaluator, under random grants, revocations, memberships, renames and links.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nexus_harness::servers::Postgres;
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::vfs::OpenFlags;
use nexus_kernel::{FileId, FileSystem};
use nexus_services::api::{Request, Scope};

use super::{CTX, Fixture, list, mkdir, raw};

const NAMES: [&str; 6] = ["a", "b", "c", "secret", "git", "config"];
const GRANTEES: [&str; 5] = ["user:ann", "user:bob", "user:*", "group:inner", "group:outer"];
const RELATIONS: [&str; 3] = ["viewer", "editor", "owner"];
const VIEWERS: [&str; 3] = ["user:ann", "user:bob", "agent:helper"];

/// One path of a file: the files along it from the root, and their names.
#[derive(Clone)]
struct Path {
    files: Vec<FileId>,
    names: Vec<String>,
    is_dir: bool,
}

impl Path {
    fn file(&self) -> FileId {
        *self.files.last().unwrap()
    }

    fn link(&self) -> (FileId, &[u8]) {
        (self.files[self.files.len() - 2], self.names.last().unwrap().as_bytes())
    }

    fn text(&self) -> String {
        format!("/{}", self.names.join("/"))
    }

    fn is_hidden(&self) -> bool {
        self.names.iter().any(|name| name == "secret")
    }

    fn is_read_only(&self, outer: FileId) -> bool {
        // The second is the rule for a read-only path inside a writable one.
        let mut links = self.files.iter().zip(&self.names);
        self.names.windows(2).any(|pair| pair == ["git", "config"])
            || links.any(|(dir, name)| *dir == outer && name == "c")
    }
}

/// Every path that a file system shows.
fn walk(fs: &dyn FileSystem) -> Vec<Path> {
    let (mut found, mut next) = (vec![Path { files: vec![FileId::ROOT], names: Vec::new(), is_dir: true }], 0);
    while let Some(dir) = found.get(next).cloned() {
        next += 1;
        for (name, file) in if dir.is_dir { list(fs, dir.file()).unwrap() } else { Vec::new() } {
            let is_dir = fs.lookup(CTX, dir.file(), name.as_bytes()).unwrap().inode.is_dir();
            found.push(Path {
                files: [&dir.files[..], &[file]].concat(),
                names: [&dir.names[..], &[name]].concat(),
                is_dir,
            });
        }
    }
    found.sort_by_key(Path::text);
    found
}

/// The rules, as plainly as they can be written. Rights are 0 (none), 1 (read), 2 (write) and 3 (share).
#[derive(Default)]
struct Model {
    grants: BTreeSet<(FileId, &'static str, usize)>,
    /// Group and member.
    members: BTreeSet<(&'static str, &'static str)>,
    /// The agent's directories. It acts for bob.
    scope: BTreeMap<FileId, usize>,
}

impl Model {
    /// The directory that was `/a` at first.
    fn outer(&self) -> FileId {
        *self.scope.keys().next().unwrap()
    }

    fn includes(&self, grantee: &str, user: &str) -> bool {
        let mut members = self.members.iter().filter(|(group, _)| *group == grantee);
        grantee == user || grantee == "user:*" || members.any(|(_, member)| self.includes(member, user))
    }

    fn by_path(&self, viewer: &str, path: &Path) -> usize {
        let user = if viewer == "agent:helper" { "user:bob" } else { viewer };
        let grants =
            self.grants.iter().filter(|(file, grantee, _)| path.files.contains(file) && self.includes(grantee, user));
        let granted = grants.map(|(_, _, rights)| *rights).max().unwrap_or(0);
        match viewer == user {
            true => granted,
            false => granted
                .min(path.files.iter().rev().find_map(|dir| self.scope.get(dir)).copied().unwrap_or(0))
                .min(cap(path, self.outer())),
        }
    }

    fn by_file(&self, viewer: &str, file: FileId, all: &[Path]) -> usize {
        let paths = || all.iter().filter(|path| path.file() == file);
        let best = paths().map(|path| self.by_path(viewer, path)).max().unwrap();
        if viewer == "agent:helper" {
            best.min(paths().map(|path| cap(path, self.outer())).min().unwrap())
        } else {
            best
        }
    }

    fn shows(&self, viewer: &str, path: &Path, all: &[Path]) -> bool {
        let is_readable = |path: &Path| self.by_path(viewer, path) > 0 && self.by_file(viewer, path.file(), all) > 0;
        // A directory that leads only to a file which a rule hides under another name may show.
        let leads_on = |below: &Path| below.files.contains(&path.file()) && self.by_path(viewer, below) > 0;
        path.names.is_empty() || is_readable(path) || path.is_dir && all.iter().any(leads_on)
    }
}

fn cap(path: &Path, outer: FileId) -> usize {
    if path.is_hidden() {
        0
    } else if path.is_read_only(outer) {
        1
    } else {
        3
    }
}

struct World {
    fixture: Fixture,
    views: [Arc<dyn FileSystem>; 3],
    model: Model,
    random: fastrand::Rng,
    /// How many changes through views have succeeded.
    allowed: usize,
}

impl World {
    fn new(record_store: &str, seed: u64) -> World {
        let fixture = Fixture::new(record_store);
        let [a, b] = ["a", "b"].map(|name| mkdir(fixture.owner(), FileId::ROOT, name));
        let c = mkdir(fixture.owner(), a, "c");
        ["ann", "bob"].into_iter().for_each(|name| fixture.add_user(name));
        for group in ["inner", "outer"] {
            fixture.ask(Request::AddMembers { group: group.into(), members: Vec::new() });
        }
        let (hide, read_only) = (vec!["secret".into()], vec!["git/config".into()]);
        let scope =
            Scope { write: vec![raw("/a"), raw("/b")], read: vec![raw("/a/c")], hide, read_only, ..Scope::default() };
        fixture.ask(Request::AddAgent { name: "helper".into(), owner: Some("bob".into()), scope, ttl_sec: None });
        let model = Model { scope: BTreeMap::from([(a, 2), (b, 2), (c, 1)]), ..Model::default() };
        let views = VIEWERS.map(|viewer| fixture.view(viewer));
        World { fixture, views, model, random: fastrand::Rng::with_seed(seed), allowed: 0 }
    }

    fn change_rights(&mut self, all: &[Path]) {
        let World { fixture, model, random, .. } = self;
        if random.u8(..4) == 0 {
            let pairs = [("group:inner", "user:ann"), ("group:inner", "user:bob"), ("group:outer", "group:inner")];
            let pair = random.choice(pairs).unwrap();
            let (group, members) = (pair.0.to_owned(), vec![pair.1.to_owned()]);
            match model.members.insert(pair) || !model.members.remove(&pair) {
                true => fixture.ask(Request::AddMembers { group, members }),
                false => fixture.ask(Request::RemoveMembers { group, members }),
            };
        } else if let Some(grant) =
            random.choice(&model.grants).copied().filter(|_| random.usize(..12) < model.grants.len())
        {
            model.grants.remove(&grant);
            if let Some(path) = all.iter().find(|path| path.file() == grant.0) {
                let relation = Some(RELATIONS[grant.2 - 1].to_owned());
                fixture.ask(Request::Revoke { user: grant.1.into(), relation, path: raw(&path.text()) });
            }
        } else {
            let (path, grantee) = (random.choice(all).unwrap(), random.choice(GRANTEES).unwrap());
            let rights = random.usize(1..=if grantee == "user:*" { 2 } else { 3 });
            fixture.grant(grantee, RELATIONS[rights - 1], &path.text());
            model.grants.insert((path.file(), grantee, rights));
        }
    }

    /// Attempts a random change, as the owner or through a view, and checks that the view allowed no more than it may.
    fn change_tree(&mut self, all: &[Path]) {
        let World { fixture, views, model, random, allowed } = self;
        let actor = random.usize(..6);
        let fs = views.get(actor).map_or(fixture.owner(), |view| &**view);
        let dir = random.choice(all.iter().filter(|path| path.is_dir).collect::<Vec<_>>()).unwrap();
        let (source, name) = (random.choice(&all[1..]), random.choice(NAMES).unwrap());
        let to = (dir.file(), name.as_bytes());
        let (result, used) = match (random.u8(..10), source) {
            (0..3, Some(source)) => {
                let mode = random.choice([RenameMode::Replace, RenameMode::Exchange, RenameMode::NoReplace]).unwrap();
                (fs.rename(CTX, source.link(), to, mode, false), Some(source))
            }
            (3, Some(source)) => (fs.link(CTX, source.file(), to.0, to.1).map(drop), None),
            (4, Some(source)) if !source.is_dir => (fs.unlink(CTX, source.link().0, source.link().1), Some(source)),
            (kind, _) => {
                let kind = if kind % 2 == 0 { NewKind::Regular } else { NewKind::Directory };
                (fs.mknod(CTX, to.0, to.1, kind, 0o755).map(drop), None)
            }
        };
        let Some(viewer) = VIEWERS.get(actor).filter(|_| result.is_ok()) else { return };
        *allowed += 1;
        assert!(used.is_none_or(|source| model.by_path(viewer, source) >= 2), "{viewer} moved or removed a file");
        let after = walk(fixture.owner());
        for file in all.iter().map(Path::file).filter(|file| after.iter().any(|path| path.file() == *file)) {
            let (old, new) = (model.by_file(viewer, file, all), model.by_file(viewer, file, &after));
            assert!(new <= old, "{viewer} went from {old} to {new} on {file:?}");
        }
        let entries = |paths: &[Path]| {
            BTreeSet::from_iter(paths[1..].iter().map(|path| (path.link().0, path.link().1.to_vec(), path.file())))
        };
        for (dir, ..) in entries(all).symmetric_difference(&entries(&after)) {
            assert!(model.by_file(viewer, *dir, all) >= 2, "{viewer} changed the directory {dir:?}");
        }
    }

    fn compare(&self, all: &[Path]) {
        for (viewer, view) in VIEWERS.iter().zip(&self.views) {
            let expected: Vec<_> =
                all.iter().filter(|path| self.model.shows(viewer, path, all)).map(Path::text).collect();
            assert_eq!(walk(&**view).iter().map(Path::text).collect::<Vec<_>>(), expected, "{viewer}");
            for path in &all[1..] {
                let (text, (dir, name)) = (path.text(), path.link());
                assert_eq!(view.lookup(CTX, dir, name).is_ok(), expected.contains(&text), "{viewer} looks up {text}");
                for (flags, needed) in
                    [(OpenFlags::READ, 1), (OpenFlags::WRITE, 2)].into_iter().filter(|_| !path.is_dir)
                {
                    let opened =
                        view.open(CTX, path.file(), flags).and_then(|it| view.release(CTX, path.file(), it.handle));
                    let may = self.model.by_file(viewer, path.file(), all) >= needed;
                    assert_eq!(opened.is_ok(), may, "{viewer} opens {text} with {flags:?}: {opened:?}");
                }
            }
        }
    }
}

/// Returns how many changes the views allowed.
fn run(record_store: &str, seed: u64) -> usize {
    println!("seed {seed}");
    let mut world = World::new(record_store, seed);
    for _ in 0..120 {
        let all = walk(world.fixture.owner());
        if world.random.u8(..4) == 0 {
            world.change_rights(&all)
        } else {
            world.change_tree(&all)
        }
        world.compare(&walk(world.fixture.owner()));
    }
    let nexus_services::api::Response::Verified(log) = world.fixture.ask(Request::VerifyLog) else { panic!() };
    assert!(log.events > 100 && log.problems.is_empty(), "{log:?}");
    world.allowed
}

pub(super) fn first_seed() -> u64 {
    std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap())
}

#[test]
fn views_agree_with_a_naive_evaluator() {
    let seeds = if std::env::var_os("NEXUS_TEST_FULL").is_some() { 200 } else { 4 };
    let allowed: usize = (first_seed()..).take(seeds).map(|seed| run("sqlite", seed)).sum();
    assert!(allowed > seeds, "only {allowed} changes were made through views");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn views_agree_with_a_naive_evaluator_on_postgresql() {
    run(&Postgres::start().unwrap().url(), first_seed());
}
