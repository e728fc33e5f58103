//! The queries of an admin, on objects of any type. Unlike the checks of views, they read tuples from the store.

use std::borrow::Cow;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::path::Path;

use nexus_kernel::util::text::printable;
use nexus_rebac::{Engine, Object, Tuple, TupleSource, User};

use super::cached::ReadRecords;
use super::relations::{is_parent, parent_tuple};
use super::tuples::{FILE, file_key, file_object};
use super::{MAX_DEPTH, Rebac, base_context, parse_context};
use crate::api::Verdict;
use crate::db::Db;
use crate::db::shared_cache::{Key, Slot};
use crate::error::{Error, Result, invalid};
use crate::host::MountMap;
use crate::tree::Tree;

/// The stored tuples, and the `parent` tuples of the tree as it is now.
struct QueryTuples<'a> {
    db: &'a Db,
    tree: &'a Tree,
    records: RefCell<ReadRecords>,
}

impl TupleSource for QueryTuples<'_> {
    fn read(&self, object: &Object, relation: &str) -> nexus_rebac::Result<Cow<'_, [Tuple]>> {
        let read = || -> Result<Vec<Tuple>> {
            if !is_parent(object, relation) {
                let found = self.records.borrow_mut().tuples_on(&mut self.db.read()?, object)?;
                return Ok(found.into_iter().filter(|tuple| tuple.relation == relation).collect());
            }
            let Some(file) = file_key(object).and_then(|key| self.tree.candidates(&key).pop()) else {
                return Ok(Vec::new());
            };
            let dirs = self.tree.links(file, true)?.into_iter().map(|link| self.tree.key(link.dir));
            dirs.map(|dir| Ok(parent_tuple(object.clone(), file_object(&dir?)))).collect()
        };
        read().map(Cow::Owned).map_err(store_error)
    }

    fn objects(&self, kind: &str) -> nexus_rebac::Result<Vec<Object>> {
        let mut sql = self.db.read().map_err(store_error)?;
        self.records.borrow_mut().objects(&mut sql, kind).map_err(store_error)
    }
}

fn store_error(error: Error) -> nexus_rebac::Error {
    nexus_rebac::Error::Store(error.to_string())
}

impl Rebac {
    /// Parses an object, which may be `file:PATH`.
    pub(super) fn parse_object(&self, text: &str, mounts: &MountMap) -> Result<Object> {
        let Some((FILE, path)) = text.split_once(':') else { return Ok(text.parse()?) };
        let found = self.tree.resolve(&mounts.to_volume(Path::new(path))?);
        let file = found.map_err(|error| invalid!("{}: {error}", printable(path)))?.node;
        Ok(file_object(&self.tree.key(file)?))
    }

    /// Returns the path of a file object that still exists, and any other object as it is.
    pub(crate) fn show_object(&self, object: &Object, mounts: &MountMap) -> Option<String> {
        let Some(key) = file_key(object) else { return Some(printable(&object.to_string()).to_string()) };
        self.tree.candidates(&key).into_iter().find_map(|file| self.tree.path(file).ok()).map(|path| mounts.text(&path))
    }

    /// Describes a tuple in a sentence.
    pub(crate) fn show_tuple(&self, Tuple { object, relation, user, condition }: &Tuple, mounts: &MountMap) -> String {
        let show = |object: &Object| self.show_object(object, mounts).unwrap_or_else(|| object.to_string());
        let user = match user {
            User::Object(object) => show(object),
            user => printable(OsStr::new(&user.to_string())).to_string(),
        };
        let condition =
            condition.as_ref().map(|condition| format!(", under the condition {}", printable(&condition.name)));
        format!("{user} is {} of {}{}", printable(relation), show(object), condition.unwrap_or_default())
    }

    pub(super) fn check(
        &self,
        user: &User,
        relation: &str,
        object: &Object,
        context: Option<&str>,
        mounts: &MountMap,
    ) -> Result<Verdict> {
        let slot = self.cache.slot(&Key::Check { user: user.to_string(), relation, object: object.to_string() });
        let proof = self.with_engine(slot, context, |engine| engine.explain(user, relation, object))?;
        let reasons = proof.iter().flatten().rev().map(|tuple| self.show_tuple(tuple, mounts)).collect();
        Ok(Verdict { allowed: proof.is_some(), reasons })
    }

    pub(super) fn list_objects(
        &self,
        user: &User,
        relation: &str,
        kind: &str,
        context: Option<&str>,
        mounts: &MountMap,
    ) -> Result<Vec<String>> {
        let slot = self.cache.slot(&Key::Objects { user: user.to_string(), relation, kind });
        let found = self.with_engine(slot, context, |engine| engine.list_objects(user, relation, kind))?;
        let prefix = if kind == FILE { "file:" } else { "" };
        Ok(found.iter().filter_map(|object| Some(format!("{prefix}{}", self.show_object(object, mounts)?))).collect())
    }

    pub(super) fn list_users(
        &self,
        object: &Object,
        relation: &str,
        filter: &str,
        context: Option<&str>,
    ) -> Result<Vec<String>> {
        let filters = [filter.parse()?];
        let found = self.with_engine(None, context, |engine| engine.list_users(object, relation, &filters))?;
        Ok(found.iter().map(User::to_string).collect())
    }

    fn with_engine<T>(
        &self,
        slot: Option<Slot<'_>>,
        given: Option<&str>,
        ask: impl FnOnce(Engine<'_>) -> nexus_rebac::Result<T>,
    ) -> Result<T> {
        let cached: Option<ReadRecords> = slot.as_ref().and_then(Slot::get);
        let is_miss = cached.is_none();
        let records = match cached {
            Some(records) => records,
            None => ReadRecords::new(self.model_text(&mut self.db.read()?)?),
        };
        let model = self.parse_model(&records.model)?;
        let mut context = base_context(self.db.clock());
        context.extend(given.map(parse_context).transpose()?.unwrap_or_default());
        let tuples = QueryTuples { db: &self.db, tree: &self.tree, records: RefCell::new(records) };
        let answer = ask(Engine::new(&model, &tuples).with_context(&context).with_max_depth(MAX_DEPTH))?;
        if is_miss && let Some(slot) = slot {
            slot.put(&tuples.records.into_inner(), None);
        }
        Ok(answer)
    }
}
