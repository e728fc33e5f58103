//! Stores relationship tuples.

use std::collections::HashMap;

use nexus_rebac::{Object, Tuple, User};
use sea_query::{ExprTrait, Order};

use crate::db::{Fields, Sql, column, from_json, select, to_json};
use crate::error::{Result, refused};
use crate::tree::FileKey;

const COLUMNS: [&str; 5] = ["object", "relation", "subject", "guard", "subject_object"];
/// The most tuples that can lead to one user, and that one query returns.
pub(super) const MAX_TUPLES: usize = 100_000;
/// The most parameters of one query.
const QUERY_SUBJECTS: usize = 500;
/// The type of files and directories.
pub(super) const FILE: &str = "file";

pub(crate) fn file_object(key: &FileKey) -> Object {
    Object::new(FILE, &key.to_string())
}

pub(crate) fn file_key(object: &Object) -> Option<FileKey> {
    (object.kind == FILE).then(|| FileKey::parse(&object.id)).flatten()
}

/// The object or wildcard in a tuple's user, by which tuples are indexed.
pub(crate) fn subject_object(user: &User) -> String {
    match user {
        User::Userset(object, _) => object.to_string(),
        user => user.to_string(),
    }
}

fn parse(row: &mut Fields) -> Result<Tuple> {
    let (object, relation, user, guard) = (row.text()?.parse()?, row.text()?, row.text()?.parse()?, row.text()?);
    Ok(Tuple { object, relation, user, condition: (!guard.is_empty()).then(|| from_json(&guard)).transpose()? })
}

fn bounded<T>(found: Vec<T>) -> Result<Vec<T>> {
    if found.len() > MAX_TUPLES {
        Err(refused!(LimitExceeded, "more than {MAX_TUPLES} tuples are involved, which is the limit"))
    } else {
        Ok(found)
    }
}

/// Returns the tuples of an object.
pub(crate) fn on(sql: &mut Sql<'_>, object: &Object) -> Result<Vec<Tuple>> {
    let mut query = select("tuples", &COLUMNS);
    bounded(sql.rows(query.and_where(column("object").eq(object.to_string())).limit(MAX_TUPLES as u64 + 1), parse)?)
}

/// Returns the tuples whose user is one of these objects or wildcards, or a userset of one.
pub(crate) fn naming(sql: &mut Sql<'_>, subjects: &[String]) -> Result<Vec<Tuple>> {
    subjects.chunks(QUERY_SUBJECTS).try_fold(Vec::new(), |mut found, some| {
        let mut query = select("tuples", &COLUMNS);
        query.and_where(column("subject_object").is_in(some.iter().cloned())).limit(MAX_TUPLES as u64 + 1);
        found.extend(sql.rows(&query, parse)?);
        bounded(found)
    })
}

/// Calls `visit` with each object that has tuples.
pub(crate) fn each_object(sql: &mut Sql<'_>, mut visit: impl FnMut(&mut Sql<'_>, Object) -> Result<()>) -> Result<()> {
    let mut after = String::new();
    loop {
        let mut query = select("tuples", &["object"]);
        query.distinct().and_where(column("object").gt(&after)).order_by("object", Order::Asc).limit(4096);
        let page = sql.rows(&query, Fields::text)?;
        let Some(last) = page.last() else { return Ok(()) };
        after = last.clone();
        page.iter().try_for_each(|object| visit(sql, object.parse()?))?;
    }
}

/// Adds tuples, or replaces their conditions. No two may have the same object, relation and user.
pub(crate) fn put(sql: &mut Sql<'_>, tuples: &[Tuple]) -> Result<()> {
    let row = |Tuple { object, relation, user, condition }: &Tuple| {
        let guard = condition.as_ref().map(to_json).transpose()?.unwrap_or_default();
        let texts = [object.to_string(), relation.clone(), user.to_string(), guard, subject_object(user)];
        Ok(texts.map(sea_query::Value::from).to_vec())
    };
    sql.put("tuples", &COLUMNS, 3, tuples.iter().map(row).collect::<Result<_>>()?)
}

/// Removes one relation of a user to an object, or all. Returns how many there were.
pub(crate) fn remove(sql: &mut Sql<'_>, object: &Object, relation: Option<&str>, user: &User) -> Result<u64> {
    let both = column("object").eq(object.to_string()).and(column("subject").eq(user.to_string()));
    sql.delete("tuples", relation.into_iter().fold(both, |both, relation| both.and(column("relation").eq(relation))))
}

fn is_on(files: &[FileKey]) -> sea_query::Expr {
    column("object").is_in(files.iter().map(|key| file_object(key).to_string()))
}

/// Returns the tuples of files.
pub(super) fn on_files(sql: &mut Sql<'_>, files: &[FileKey]) -> Result<Vec<Tuple>> {
    files.chunks(QUERY_SUBJECTS).try_fold(Vec::new(), |mut found, some| {
        found.extend(sql.rows(select("tuples", &COLUMNS).and_where(is_on(some)), parse)?);
        Ok(found)
    })
}

/// Removes the tuples of files.
pub(super) fn remove_files(sql: &mut Sql<'_>, files: &[FileKey]) -> Result<()> {
    files.chunks(QUERY_SUBJECTS).try_for_each(|some| sql.delete("tuples", is_on(some)).map(drop))
}

/// Gives the tuples of files to the new keys that those have got.
pub(crate) fn move_files(sql: &mut Sql<'_>, keys: &HashMap<FileKey, FileKey>) -> Result<()> {
    let files: Vec<_> = keys.keys().copied().collect();
    files.chunks(QUERY_SUBJECTS).try_for_each(|some| {
        let found = on_files(sql, some)?;
        let moved = |tuple: Tuple| Some(Tuple { object: file_object(keys.get(&file_key(&tuple.object)?)?), ..tuple });
        remove_files(sql, some)?;
        // One by one, since two files that get the same key can have the same tuple.
        found.into_iter().filter_map(moved).try_for_each(|tuple| put(sql, &[tuple]))
    })
}
