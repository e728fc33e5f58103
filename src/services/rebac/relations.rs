//! [`Relations`]: all tuples that concern one user, in memory, and the rights on files that follow from them.
//!
//! A tuple can only affect a check if a chain of tuples leads from it to the user. Those are few, however many the store
//! holds, so they are loaded once per revision, and checks never wait for the store.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use nexus_rebac::{Context, Engine, MemoryTuples, Model, Object, Tuple, TupleSource, User};
use quick_cache::sync::Cache;

use super::tuples::{self, FILE, MAX_TUPLES, file_key, file_object};
use super::{MAX_DEPTH, PARENT, base_context, relation_of};
use crate::api::Action;
use crate::clock::WallClock;
use crate::db::Sql;
use crate::error::{Result, refused};
use crate::tree::FileKey;

/// The longest chain of tuples from a file to a user.
const MAX_HOPS: usize = 32;
/// Of consecutive files without tuples, a lineage keeps this many. A model that counts more `parent` hops cannot tell
/// the others apart.
const MAX_PLAIN_RUN: usize = 4;
const CACHED_LINEAGES: usize = 1024;

/// What may be done with a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Rights {
    pub read: bool,
    pub write: bool,
    pub share: bool,
}

impl Rights {
    pub(crate) const NONE: Rights = Rights { read: false, write: false, share: false };
    pub(crate) const READ: Rights = Rights { read: true, ..Rights::NONE };
    pub(crate) const WRITE: Rights = Rights { write: true, ..Rights::READ };
    pub(crate) const ALL: Rights = Rights { share: true, ..Rights::WRITE };

    pub(crate) fn allows(self, action: Action) -> bool {
        match action {
            Action::Read => self.read,
            Action::Write => self.write,
            Action::Share => self.share,
        }
    }

    pub(crate) fn and(self, other: Rights) -> Rights {
        Rights { read: self.read && other.read, write: self.write && other.write, share: self.share && other.share }
    }

    pub(crate) fn or(self, other: Rights) -> Rights {
        Rights { read: self.read || other.read, write: self.write || other.write, share: self.share || other.share }
    }
}

/// A file and the directories above it, from the root down, as far as checks can tell them apart: `None` stands for one
/// with no tuple that concerns the user. Most files of a tree share a few lineages.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct Lineage(Arc<[Option<FileKey>]>);

/// A user's relations at one revision.
pub(crate) struct Relations {
    model: Arc<Model>,
    user: User,
    /// Tells the user from an earlier one of the same name.
    pub user_id: i64,
    tuples: MemoryTuples,
    /// The files that those tuples are on.
    pub files: HashSet<FileKey>,
    /// Whether answers can change with time alone.
    pub has_conditions: bool,
    context: Context,
    answers: Cache<Lineage, Rights>,
}

/// Returns the tuples from which a chain of tuples leads to a user.
pub(super) fn closure(sql: &mut Sql<'_>, name: &str) -> Result<Vec<Tuple>> {
    let mut frontier = vec![Object::new("user", name).to_string(), "user:*".to_owned()];
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for _ in 0..MAX_HOPS {
        for tuple in tuples::naming(sql, &std::mem::take(&mut frontier))? {
            if file_key(&tuple.object).is_none() && seen.insert(tuple.object.clone()) {
                frontier.push(tuple.object.to_string());
            }
            found.push(tuple);
        }
        if found.len() > MAX_TUPLES {
            return Err(refused!(
                LimitExceeded,
                "more than {MAX_TUPLES} tuples lead to user {name:?}, which is the limit"
            ));
        }
        if frontier.is_empty() {
            return Ok(found);
        }
    }
    Err(refused!(LimitExceeded, "a chain of more than {MAX_HOPS} tuples leads to user {name:?}, which is the limit"))
}

impl Relations {
    pub(super) fn new(
        model: Arc<Model>,
        name: &str,
        user_id: i64,
        closure: Vec<Tuple>,
        clock: WallClock<'_>,
    ) -> Relations {
        let mut relations = Relations {
            model,
            user: User::Object(Object::new("user", name)),
            user_id,
            tuples: MemoryTuples::default(),
            files: HashSet::new(),
            has_conditions: false,
            context: base_context(clock),
            answers: Cache::new(CACHED_LINEAGES),
        };
        for tuple in closure {
            relations.files.extend(file_key(&tuple.object));
            relations.has_conditions |= tuple.condition.is_some();
            relations.tuples.insert(tuple);
        }
        relations
    }

    /// Returns the lineage of a file in the directory `parent`.
    pub(crate) fn descend(&self, parent: &Lineage, file: Option<FileKey>) -> Lineage {
        let file = file.filter(|key| self.files.contains(key));
        if file.is_none() && parent.0.iter().rev().take_while(|step| step.is_none()).count() >= MAX_PLAIN_RUN {
            return parent.clone();
        }
        Lineage(parent.0.iter().copied().chain([file]).collect())
    }

    /// Returns the user's rights on a file. A file that the user cannot read gives none, whatever the model says. A check that
    /// fails denies only that file, and [`Relations::explain`] returns its error.
    pub(crate) fn rights(&self, lineage: &Lineage) -> Rights {
        self.answers.get(lineage).unwrap_or_else(|| {
            let source = Source::new(&self.tuples, lineage);
            let check =
                |action| self.engine(&source).check(&self.user, relation_of(action), &source.file).unwrap_or(false);
            let read = check(Action::Read);
            let rights = Rights { read, write: read && check(Action::Write), share: read && check(Action::Share) };
            self.answers.insert(lineage.clone(), rights);
            rights
        })
    }

    /// Returns the stored tuples that give the user a right, from the user towards the file.
    pub(crate) fn explain(&self, lineage: &Lineage, action: Action) -> Result<Vec<Tuple>> {
        let source = Source::new(&self.tuples, lineage);
        let proof = self.engine(&source).explain(&self.user, relation_of(action), &source.file)?.unwrap_or_default();
        Ok(proof.into_iter().rev().filter(|tuple| !is_parent(&tuple.object, &tuple.relation)).collect())
    }

    fn engine<'a>(&'a self, source: &'a Source<'_>) -> Engine<'a> {
        Engine::new(&self.model, source).with_context(&self.context).with_max_depth(MAX_DEPTH)
    }
}

pub(super) fn is_parent(object: &Object, relation: &str) -> bool {
    object.kind == FILE && relation == PARENT
}

pub(super) fn parent_tuple(file: Object, parent: Object) -> Tuple {
    Tuple { object: file, relation: PARENT.into(), user: User::Object(parent), condition: None }
}

/// A user's tuples, and the `parent` tuples of one lineage.
struct Source<'a> {
    stored: &'a MemoryTuples,
    parents: Vec<Tuple>,
    file: Object,
}

impl<'a> Source<'a> {
    fn new(stored: &'a MemoryTuples, lineage: &Lineage) -> Source<'a> {
        let mut objects = lineage.0.iter().enumerate().map(|(depth, step)| match step {
            Some(key) => file_object(key),
            None => Object::new(FILE, &depth.to_string()),
        });
        let mut file = objects.next().unwrap_or_else(|| Object::new(FILE, "0"));
        let parents = objects.map(|child| parent_tuple(child.clone(), std::mem::replace(&mut file, child))).collect();
        Source { stored, parents, file }
    }
}

impl TupleSource for Source<'_> {
    fn read(&self, object: &Object, relation: &str) -> nexus_rebac::Result<Cow<'_, [Tuple]>> {
        if !is_parent(object, relation) {
            return self.stored.read(object, relation);
        }
        Ok(self.parents.iter().find(|tuple| tuple.object == *object).map_or(&[][..], std::slice::from_ref).into())
    }

    fn objects(&self, kind: &str) -> nexus_rebac::Result<Vec<Object>> {
        self.stored.objects(kind)
    }
}
