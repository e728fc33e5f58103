//! The reference: every snapshot and branch is a copy of a whole tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::model::{self, Id, Kind, Model};
use crate::system::State;

/// The name of the volume among the timelines.
pub const VOLUME: &str = "";

/// A tree with its inode records, which have the times, owners and link counts.
#[derive(Clone)]
pub struct Image {
    pub model: Model,
    pub records: BTreeMap<Id, nexus_kernel::model::Inode>,
}

impl Image {
    pub fn difference(&self, found: &Image) -> Option<String> {
        difference(&self.model, &found.model).or_else(|| {
            let (id, record) = self.records.iter().find(|(id, record)| found.records.get(id) != Some(record))?;
            Some(format!("inode {id}: expected {record:?}, found {:?}", found.records.get(id)))
        })
    }
}

/// The volume or a branch.
#[derive(Clone)]
pub struct Timeline {
    pub model: Model,
    pub fork: Option<Fork>,
}

/// Where a branch comes from.
#[derive(Clone)]
pub struct Fork {
    pub parent: String,
    /// The named snapshot that it started from.
    pub from: Option<String>,
    /// The branch as of its creation or last merge. `None` if a crash may have kept a merge from being recorded.
    pub base: Option<Model>,
}

#[derive(Clone)]
pub struct Snapshot {
    pub name: String,
    pub timeline: String,
    pub image: Arc<Image>,
}

/// The expected state of a volume.
#[derive(Clone)]
pub struct Reference {
    pub timelines: BTreeMap<String, Timeline>,
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
}

impl Reference {
    pub fn new() -> Reference {
        let volume = Timeline { model: Model::new(), fork: None };
        Reference { timelines: [(VOLUME.to_owned(), volume)].into(), snapshots: Vec::new() }
    }

    pub fn model(&mut self, timeline: &str) -> &mut Model {
        &mut self.timelines.get_mut(timeline).unwrap().model
    }

    pub fn fork(&mut self, branch: &str) -> &mut Fork {
        self.timelines.get_mut(branch).unwrap().fork.as_mut().unwrap()
    }

    pub fn forks(&self) -> impl Iterator<Item = &Fork> {
        self.timelines.values().filter_map(|timeline| timeline.fork.as_ref())
    }

    pub fn snapshot(&self, name: &str) -> &Snapshot {
        self.snapshots.iter().find(|snapshot| snapshot.name == name).unwrap()
    }

    /// Describes the first difference from `state`. The names that restores give to snapshots depend on the time.
    pub fn difference(&self, state: &State) -> Option<String> {
        let stem = |name: &str| name.split('-').next().unwrap().to_owned();
        let expected: (Vec<_>, Vec<_>) =
            (self.timelines.keys().collect(), self.snapshots.iter().map(|snapshot| stem(&snapshot.name)).collect());
        let found = (state.timelines.keys().collect(), state.snapshots.iter().map(|(name, _)| stem(name)).collect());
        if expected != found {
            return Some(format!("expected the branches and snapshots {expected:?}, found {found:?}"));
        }
        let timelines = self.timelines.iter().filter_map(|(name, timeline)| {
            difference(&timeline.model, &state.timelines[name]).map(|text| format!("timeline {name:?}:\n{text}"))
        });
        let snapshots = self.snapshots.iter().zip(&state.snapshots).filter_map(|(snapshot, (name, found))| {
            snapshot.image.difference(found).map(|text| format!("snapshot {name} has changed:\n{text}"))
        });
        timelines.chain(snapshots).next()
    }

    /// Takes the inode numbers and snapshot names of a state from which it does not differ.
    pub fn adopt(&mut self, state: State) {
        state.timelines.into_iter().for_each(|(name, model)| *self.model(&name) = model);
        self.snapshots.iter_mut().zip(state.snapshots).for_each(|(snapshot, (name, _))| snapshot.name = name);
    }
}

/// Describes how two trees differ in names, types, modes, content, extended attributes or hard links.
pub fn difference(expected: &Model, found: &Model) -> Option<String> {
    let first_names = |paths: &[(String, Id)]| -> BTreeMap<Id, usize> {
        paths.iter().enumerate().map(|(index, (_, id))| (*id, index)).collect()
    };
    let (left, right) = (expected.paths(), found.paths());
    let (left_links, right_links) = (first_names(&left), first_names(&right));
    let is_same = |((path, a), (other, b)): (&(String, Id), &(String, Id))| {
        path == other && left_links[a] == right_links[b] && is_same_inode((expected, *a), (found, *b))
    };
    (left.len() != right.len() || !left.iter().zip(&right).all(is_same))
        .then(|| model::difference(&expected.tree(), &found.tree()))
}

/// Compares two inodes, apart from the entries of directories.
pub fn is_same_inode((left, a): (&Model, Id), (right, b): (&Model, Id)) -> bool {
    let (a, b) = (&left.inodes[&a], &right.inodes[&b]);
    let is_same_content = match (&a.kind, &b.kind) {
        (Kind::File(a), Kind::File(b)) => a == b,
        (Kind::Symlink(a), Kind::Symlink(b)) => a == b,
        (Kind::Dir(_), Kind::Dir(_)) => true,
        _ => false,
    };
    is_same_content && a.mode == b.mode && a.xattrs == b.xattrs
}

/// Copies the tree at `top`.
pub fn subtree(model: &Model, top: Id) -> Model {
    let mut copy = model.clone();
    copy.inodes.insert(0, model.inodes[&top].clone());
    copy.collect();
    copy
}

/// Returns whether `path` is `dir` or below it.
pub fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
