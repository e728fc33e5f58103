//! Loose git objects that refer to each other. A record whose code is no type of object includes its own header.
//!
//! The byte `0xE0 + N` stands for the id of record N, and `0xF0 + N` for that id in hexadecimal, so that links survive
//! the mutation of their targets.

use std::collections::BTreeSet;

use nexus_history::rules::MemoryFiles;
use nexus_history::rules::git::objects::{
    Link, ObjectId, ObjectKind, ObjectStore, dropped_objects, missing_from, missing_objects, pack_in_memory,
};

use crate::git::{self, Record};

pub fn seeds() -> Vec<Vec<u8>> {
    let record = |kind: ObjectKind, data: &'static [u8]| Record { code: kind as u8, data };
    git::encode(&[
        Record { code: 0, data: b"blob 4\0text" },
        record(ObjectKind::Tree, b"100644 a\0\xe0"),
        record(ObjectKind::Commit, b"tree \xf1\nauthor A <a> 1 +0000\ncommitter A <a> 1 +0000\n\nfirst\n"),
        record(ObjectKind::Tree, b"40000 dir\0\xe1120000 link\0\xe0160000 module\0\xe2"),
        record(ObjectKind::Commit, b"tree \xf3\nparent \xf2\nauthor A <a> 2 +0000\ncommitter A <a> 2 +0000\n\nnext\n"),
        record(ObjectKind::Tag, b"object \xf4\ntype commit\ntag v1\n"),
    ])
}

pub fn run(input: &[u8]) -> bool {
    let (hash, records) = git::decode(input);
    let mut files = MemoryFiles::default();
    let mut ids = Vec::new();
    for record in &records {
        let content = content_of(record, &ids);
        let mut hasher = hash.hasher();
        hasher.update(&content);
        let id = ObjectId::from_hasher(hash, hasher);
        let mut name = id.to_string();
        name.insert(2, '/');
        files.0.insert(format!("objects/{name}").into_bytes(), git::compress(&content));
        ids.push(id);
    }
    let source = ObjectStore::open(&files, hash).unwrap();
    let no_files = MemoryFiles::default();
    let empty = ObjectStore::open(&no_files, hash).unwrap();
    let mut objects = Vec::new();
    for (record, id) in records.iter().zip(&ids) {
        match source.read(id) {
            Ok(object) => objects.push(Link { id: *id, kind: object.kind }),
            Err(error) => assert!(record.kind().is_none(), "an intact object is refused: {error}"),
        }
    }
    if let Ok(dropped) = dropped_objects(&source, &ids, &[]) {
        assert!(dropped.is_sorted_by_key(|link| link.id));
    }
    let Some(tip) = objects.last() else { return false };
    let Ok(missing) = missing_from(&source, &empty, vec![*tip]) else { return false };
    check_copy(&source, &missing);

    let commits: Vec<_> = missing.iter().filter(|link| link.kind == ObjectKind::Commit).map(|link| link.id).collect();
    let (old, kept) = commits.split_at(commits.len().div_ceil(2));
    let reachable = |tips: &[ObjectId]| ids_of(&missing_objects(&source, &empty, tips).unwrap());
    let dropped = ids_of(&dropped_objects(&source, old, kept).unwrap());
    assert!(dropped.is_superset(&(&reachable(old) - &reachable(kept))), "a dropped object is overlooked");
    assert!(dropped.is_subset(&reachable(old)));
    true
}

fn content_of(record: &Record<'_>, ids: &[ObjectId]) -> Vec<u8> {
    let mut data = Vec::new();
    for byte in record.data {
        match (byte >> 4, ids.get(usize::from(byte & 0x0F))) {
            (0xE, Some(id)) => data.extend_from_slice(id.as_bytes()),
            (0xF, Some(id)) => data.extend_from_slice(id.to_string().as_bytes()),
            _ => data.push(*byte),
        }
    }
    let Some(kind) = record.kind() else { return data };
    [format!("{} {}\0", kind.name(), data.len()).into_bytes(), data].concat()
}

/// Asserts that a pack of the missing objects has each of them once, and all that they refer to.
fn check_copy(source: &ObjectStore<'_>, missing: &[Link]) {
    assert_eq!(ids_of(missing).len(), missing.len());
    let mut files = MemoryFiles::default();
    for (name, content) in pack_in_memory(source, missing).unwrap() {
        files.0.insert(format!("objects/pack/{name}").into_bytes(), content);
    }
    let copy = ObjectStore::open(&files, source.hash).unwrap();
    for object in missing {
        for link in copy.read(&object.id).unwrap().links(source.hash).unwrap() {
            assert_eq!(copy.kind_of(&link.id).unwrap(), Some(link.kind));
        }
    }
    assert!(missing_from(source, &copy, missing.to_vec()).unwrap().is_empty());
}

fn ids_of(links: &[Link]) -> BTreeSet<ObjectId> {
    links.iter().map(|link| link.id).collect()
}
