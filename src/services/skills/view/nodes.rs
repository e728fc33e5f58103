//! The files and directories of skills, and their ids.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, FileId, Result, Timestamp};
use parking_lot::Mutex;

use crate::api::{Bundle, SkillRef};
use crate::db::Db;
use crate::host::names;
use crate::tasks::bundles;

/// The ids and handles from here up. They are in the last index of attached file systems, which front ends already expect
/// to have no zone, and above the numbers that one of those could reach.
pub(super) const FIRST_ID: u64 = u64::MAX << 47;
/// `.agents`, unless the agent sees a real one.
pub(super) const AGENTS: FileId = FileId(FIRST_ID + 1);
/// `.agents/skills`.
pub(super) const SKILLS: FileId = FileId(FIRST_ID + 2);
/// The low bits of an id are the index of a node, and the others the number of its version.
const INDEX_BITS: u32 = 16;

pub(super) fn is_ours(file: FileId) -> bool {
    file.0 >= FIRST_ID
}

/// The versions that views use, so that they share memory and ids. Numbers are never reused.
#[derive(Default)]
pub(crate) struct Versions(Mutex<(u64, HashMap<String, Weak<Version>>)>);

/// The skills of one view, by name.
pub(crate) type SkillSet = BTreeMap<Bytes, Arc<Version>>;

impl Versions {
    pub(super) fn of(&self, skills: Vec<SkillRef>, db: &Arc<Db>) -> SkillSet {
        let (count, known) = &mut *self.0.lock();
        known.retain(|_, version| version.strong_count() > 0);
        let version = |SkillRef { name, digest }| {
            let version = known.get(&digest).and_then(Weak::upgrade).unwrap_or_else(|| {
                *count += 1;
                let (top, time) = (FileId(FIRST_ID | *count << INDEX_BITS), db.clock().now());
                Arc::new(Version { top, time, digest: digest.clone(), db: db.clone(), nodes: OnceLock::new() })
            });
            known.insert(digest, Arc::downgrade(&version));
            (name.into(), version)
        };
        skills.into_iter().map(version).collect()
    }
}

/// One version of a skill. Its files are read when they are first needed.
pub(crate) struct Version {
    pub top: FileId,
    /// The time of its files. It tells versions apart for programs that compare only sizes and times.
    pub time: Timestamp,
    digest: String,
    db: Arc<Db>,
    nodes: OnceLock<Vec<Node>>,
}

pub(crate) struct Node {
    pub id: FileId,
    pub parent: FileId,
    pub name: Bytes,
    pub kind: FileKind,
    pub is_executable: bool,
    pub content: Vec<u8>,
}

impl Version {
    pub(super) fn has(&self, file: FileId) -> bool {
        file.0 >> INDEX_BITS == self.top.0 >> INDEX_BITS
    }

    pub(super) fn node(&self, file: FileId) -> Result<&Node> {
        self.nodes()?.get((file.0 - self.top.0) as usize).ok_or(Error::Stale)
    }

    pub(super) fn nodes(&self) -> Result<&[Node]> {
        if let Some(nodes) = self.nodes.get() {
            return Ok(nodes);
        }
        match self.db.read().and_then(|mut sql| bundles::load(&mut sql, &self.digest)) {
            Ok(files) => Ok(self.nodes.get_or_init(|| arrange(self.top, files))),
            // A newer version has just replaced it. Linux then resolves the path again.
            Err(crate::Error::Refused(_)) => Err(Error::Stale),
            Err(error) => Err(Error::Unavailable(error.to_string())),
        }
    }
}

/// Returns the top directory, followed by the files and the directories that lead to them.
fn arrange(top: FileId, files: Bundle) -> Vec<Node> {
    let directory = |id, parent, name| Node {
        id,
        parent,
        name,
        kind: FileKind::Directory,
        is_executable: true,
        content: Vec::new(),
    };
    let (mut nodes, mut ids) = (vec![directory(top, SKILLS, Bytes::new())], HashMap::new());
    for file in files.0 {
        names(&file.path.0).map(Bytes::copy_from_slice).fold(top, |parent, name| {
            *ids.entry((parent, name.clone())).or_insert_with(|| {
                let id = FileId(top.0 + nodes.len() as u64);
                nodes.push(directory(id, parent, name));
                id
            })
        });
        if let Some(node) = nodes.last_mut() {
            (node.kind, node.is_executable, node.content) = (FileKind::Regular, file.executable, file.content.0);
        }
    }
    nodes
}
