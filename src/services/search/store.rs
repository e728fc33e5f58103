//! The tables of the indexes.
//!
//! `search_files` has a row for each path, `search_words` is the inverted index, and `search_passages` leads from a file
//! to its vectors. A vector's key is the hash of its text, so a rename or an edit keeps those that still apply.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_kernel::{Error as KernelError, ZoneIndex};
use sea_query::{ColumnDef, Expr, ExprTrait, Func, OnConflict, Order, Query, Table};
use serde::{Deserialize, Serialize};

use super::endpoint::{Model, Vector};
use crate::api::RawPath;
use crate::db::migrations::{bytes, number, table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Result, invalid};
use crate::event_log::Feed;
use crate::host::{join, names};
use crate::tasks::Identity;
use crate::tree::ZoneSite;

const INDEXES: &str = "search_indexes";
const FILES: &str = "search_files";
const WORDS: &str = "search_words";
const PASSAGES: &str = "search_passages";
const MODEL: &str = "search_model";
/// Exists only while there is a model, since its column type needs an extension of the database.
const VECTORS: &str = "search_vectors";
const FILE_COLUMNS: [&str; 6] = ["id", "path", "inode", "stamp", "size", "words"];
const LAST_INDEX: &str = "search_index";
/// A file's id is that of its index, followed by a serial number of this many bits.
const SERIAL_BITS: u32 = 40;
/// The most values in one `IN` list.
const LIST_ITEMS: usize = 64;

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table(INDEXES, [number("id"), text("record")], &["id"]))?;
    let columns = [
        number("id"),
        bytes("path"),
        text("inode"),
        text("stamp"),
        number("size"),
        number("words"),
        number("index_id"),
    ];
    sql.define(&table(FILES, columns, &["id"]))?;
    sql.define(sea_query::Index::create().name("search_files_by_path").table(FILES).col("index_id").col("path"))?;
    sql.define(&table(WORDS, [text("word"), number("file"), number("uses")], &["word", "file"]))?;
    sql.define(sea_query::Index::create().name("search_words_by_file").table(WORDS).col("file"))?;
    sql.define(&table(PASSAGES, [number("file"), bytes("hash")], &["file", "hash"]))?;
    sql.define(sea_query::Index::create().name("search_passages_by_hash").table(PASSAGES).col("hash"))?;
    sql.define(&table(MODEL, [text("record")], &["record"]))
}

/// An indexed directory.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Index {
    pub id: u64,
    pub added_by: Identity,
    pub(super) zone: [u8; 16],
    /// From the zone's root.
    path: RawPath,
    pub(super) is_removed: bool,
    pub(super) scans_wanted: u64,
    pub(super) scans_done: u64,
    /// The zones that the last scan covered.
    pub(super) zones: Vec<[u8; 16]>,
    pub(super) files: u64,
    pub(super) bytes: u64,
    pub(super) skipped: u64,
    pub(super) is_full: bool,
    /// The id of the newest file. A file that changes gets a new one.
    last_file: u64,
    /// The files up to this id have their vectors.
    pub(super) embedded_to: u64,
    pub(super) words: Progress,
    pub(super) vectors: Progress,
}

/// The state of one kind of background work on an index.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The node that holds the lease, and when that expires.
    pub lease: Option<(String, i64)>,
    pub error: Option<String>,
}

impl Index {
    /// Returns the directory, from the volume's root, if this node shows its zone.
    pub(super) fn dir(&self, sites: &BTreeMap<ZoneIndex, ZoneSite>) -> Option<PathBuf> {
        let site = sites.values().find(|site| site.id == self.zone)?;
        Some(join(&site.path, self.path.0.as_os_str().as_bytes()))
    }

    pub(super) fn feed(&self) -> Feed {
        Feed::new("index", &self.id.to_string())
    }

    pub(super) fn subscriber(&self) -> String {
        format!("index:{}", self.id)
    }

    pub(super) fn is_stalled(&self) -> bool {
        !self.is_removed && (self.is_full || self.words.error.is_some() || self.vectors.error.is_some())
    }

    pub(super) fn request_scan(&mut self) {
        self.scans_wanted += 1;
        (self.words.error, self.vectors.error) = (None, None);
    }

    /// Selects the ids of this index's files that are above `id`.
    fn ids_after(&self, name: &'static str, id: u64) -> Expr {
        column(name).gt(Ord::max(id, self.id << SERIAL_BITS)).and(column(name).lt((self.id + 1) << SERIAL_BITS))
    }
}

pub(super) fn indexes(sql: &mut Sql<'_>) -> Result<Vec<Index>> {
    sql.rows(select(INDEXES, &["record"]).order_by("id", Order::Asc), Fields::json)
}

/// Whether a principal has added any of the indexes.
pub(crate) fn has_index_of(sql: &mut Sql<'_>, adder: &Identity) -> Result<bool> {
    Ok(indexes(sql)?.iter().any(|index| index.added_by == *adder && !index.is_removed))
}

pub(super) fn add_index(sql: &mut Sql<'_>, zone: [u8; 16], path: &Path, added_by: &Identity) -> Result<Index> {
    let id = sql.counter(LAST_INDEX)?.unwrap_or(0) + 1;
    sql.set_counter(LAST_INDEX, id)?;
    let index = Index {
        id,
        added_by: added_by.clone(),
        zone,
        path: RawPath(path.into()),
        is_removed: false,
        scans_wanted: 0,
        scans_done: 0,
        zones: Vec::new(),
        files: 0,
        bytes: 0,
        skipped: 0,
        is_full: false,
        last_file: id << SERIAL_BITS,
        embedded_to: 0,
        words: Progress::default(),
        vectors: Progress::default(),
    };
    index.feed().create(sql)?;
    put_index(sql, &index).map(|()| index)
}

/// Fails with `NotFound` if the index is gone.
pub(super) fn index(sql: &mut Sql<'_>, id: u64) -> Result<Index> {
    let found = sql.row(select(INDEXES, &["record"]).and_where(column("id").eq(id)), Fields::json)?;
    Ok(found.ok_or(KernelError::NotFound)?)
}

pub(super) fn put_index(sql: &mut Sql<'_>, index: &Index) -> Result<()> {
    sql.put(INDEXES, &["id", "record"], 1, vec![vec![index.id.into(), to_json(index)?.into()]])
}

pub(super) fn change(sql: &mut Sql<'_>, id: u64, change: impl FnOnce(&mut Index)) -> Result<Index> {
    let mut index = index(sql, id)?;
    change(&mut index);
    put_index(sql, &index).map(|()| index)
}

pub(super) fn delete_index(sql: &mut Sql<'_>, index: &Index) -> Result<()> {
    index.feed().remove(sql)?;
    sql.delete(INDEXES, column("id").eq(index.id)).map(drop)
}

/// A file as it was when it was read.
#[derive(Clone)]
pub(crate) struct File {
    pub id: u64,
    /// From the index's directory, with a slash before each name.
    pub path: Vec<u8>,
    /// Its [`FileKey`](crate::tree::FileKey).
    pub inode: String,
    /// Differs after every change.
    pub stamp: String,
    /// Both are 0 if it was skipped.
    pub size: u64,
    pub words: u64,
}

impl File {
    fn parse(row: &mut Fields) -> Result<File> {
        let (id, path, inode, stamp) = (row.count()?, row.bytes()?, row.text()?, row.text()?);
        Ok(File { id, path, inode, stamp, size: row.count()?, words: row.count()? })
    }
}

/// Returns the stored form of a path below an index's directory. It is empty for the directory and those above it.
pub(super) fn path_key(dir: &Path, path: &Path) -> Vec<u8> {
    names(path).skip(names(dir).count()).flat_map(|name| b"/".iter().chain(name)).copied().collect()
}

/// Returns the files at and below a path.
pub(super) fn files(sql: &mut Sql<'_>, index: &Index, path: &[u8]) -> Result<Vec<File>> {
    let (with, mut query) = (|last: &[u8]| [path, last].concat(), select(FILES, &FILE_COLUMNS));
    query.and_where(column("index_id").eq(index.id));
    // The character `0` follows the slash.
    query.and_where(column("path").gte(with(b"")).and(column("path").lt(with(b"0"))));
    sql.rows(query.and_where(column("path").eq(with(b"")).or(column("path").gte(with(b"/")))), File::parse)
}

/// Returns the files that have a word, each with the number of its uses.
pub(super) fn files_with(sql: &mut Sql<'_>, index: &Index, word: &str) -> Result<Vec<(File, u64)>> {
    let mut query = select(WORDS, &FILE_COLUMNS);
    query.column("uses").inner_join(FILES, column("id").equals("file"));
    query.and_where(column("word").eq(word)).and_where(index.ids_after("file", 0));
    sql.rows(&query, |row| Ok((File::parse(row)?, row.count()?)))
}

pub(super) fn add_file(sql: &mut Sql<'_>, index: &mut Index, file: &File, words: &BTreeMap<String, u64>) -> Result<()> {
    index.last_file += 1;
    index.bytes += file.size;
    *if file.words > 0 { &mut index.files } else { &mut index.skipped } += 1;
    let (id, File { path, inode, stamp, size, words: count, .. }) = (index.last_file, file.clone());
    let row = vec![id.into(), path.into(), inode.into(), stamp.into(), size.into(), count.into(), index.id.into()];
    sql.insert(FILES, &[&FILE_COLUMNS[..], &["index_id"]].concat(), vec![row])?;
    let rows = words.iter().map(|(word, uses)| vec![word.into(), id.into(), (*uses).into()]);
    sql.insert(WORDS, &["word", "file", "uses"], rows.collect())
}

pub(super) fn remove_file(sql: &mut Sql<'_>, index: &mut Index, file: &File) -> Result<()> {
    let count = if file.words > 0 { &mut index.files } else { &mut index.skipped };
    (*count, index.bytes) = (count.saturating_sub(1), index.bytes.saturating_sub(file.size));
    sql.delete(WORDS, column("file").eq(file.id))?;
    sql.delete(PASSAGES, column("file").eq(file.id))?;
    sql.delete(FILES, column("id").eq(file.id)).map(drop)
}

pub(super) fn model(sql: &mut Sql<'_>) -> Result<Option<Model>> {
    sql.row(&select(MODEL, &["record"]), Fields::json)
}

/// Also ends the leases for embedding, so that no vector of the old model arrives later.
pub(super) fn set_model(sql: &mut Sql<'_>, new: Option<&Model>) -> Result<()> {
    let old = model(sql)?;
    let keeps_vectors = old.as_ref().zip(new).is_some_and(|(old, new)| old.is_like(new));
    sql.run(Query::delete().from_table(MODEL))?;
    if old.is_some() && !keeps_vectors {
        sql.define(Table::drop().table(VECTORS).if_exists())?;
    }
    if let Some(new) = new {
        let vector = ColumnDef::new("embedding").custom("vector").not_null().take();
        sql.define(table(VECTORS, [bytes("hash"), vector], &["hash"]).if_not_exists())?;
        sql.insert(MODEL, &["record"], vec![vec![to_json(new)?.into()]])?;
    }
    indexes(sql)?.into_iter().try_for_each(|mut index| {
        index.request_scan();
        (index.vectors.lease, index.embedded_to) = (None, if keeps_vectors { index.embedded_to } else { 0 });
        put_index(sql, &index)
    })
}

fn unembedded_files(index: &Index) -> Expr {
    index.ids_after("id", index.embedded_to).and(column("words").gt(0_u64))
}

/// Returns the next files to embed.
pub(super) fn unembedded(sql: &mut Sql<'_>, index: &Index) -> Result<Vec<File>> {
    let mut query = select(FILES, &FILE_COLUMNS);
    sql.rows(query.and_where(unembedded_files(index)).order_by("id", Order::Asc).limit(LIST_ITEMS as u64), File::parse)
}

pub(super) fn count_unembedded(sql: &mut Sql<'_>, index: &Index) -> Result<u64> {
    let mut query = select(FILES, &[]);
    Ok(sql.row(query.expr(column("id").count()).and_where(unembedded_files(index)), Fields::count)?.unwrap_or(0))
}

/// Sets the passages of a file, unless it has been removed.
pub(super) fn set_passages(sql: &mut Sql<'_>, file: u64, hashes: &HashSet<Vec<u8>>) -> Result<()> {
    if sql.row(select(FILES, &["id"]).and_where(column("id").eq(file)), Fields::count)?.is_none() {
        return Ok(());
    }
    sql.delete(PASSAGES, column("file").eq(file))?;
    sql.insert(PASSAGES, &["file", "hash"], hashes.iter().map(|hash| vec![file.into(), hash.clone().into()]).collect())
}

pub(super) fn has_vector(sql: &mut Sql<'_>, hash: &[u8]) -> Result<bool> {
    Ok(sql.row(select(VECTORS, &["hash"]).and_where(column("hash").eq(hash)), Fields::bytes)?.is_some())
}

fn stored_form(vector: &Vector) -> Expr {
    Func::cust("vec_f32").arg(vector.0.as_str()).into()
}

pub(super) fn add_vector(sql: &mut Sql<'_>, hash: &[u8], vector: &Vector) -> Result<()> {
    let mut insert = Query::insert();
    insert
        .into_table(VECTORS)
        .columns(["hash", "embedding"])
        .on_conflict(OnConflict::column("hash").do_nothing().to_owned());
    insert.values([hash.into(), stored_form(vector)]).map_err(|error| invalid!("{error}"))?;
    sql.run(&insert).map(drop)
}

/// Returns the distance and the hash of each file's nearest passage.
pub(super) fn nearest(sql: &mut Sql<'_>, files: &[File], to: &Vector) -> Result<HashMap<u64, (f64, Vec<u8>)>> {
    // As a subquery, the text is parsed once instead of for each row.
    let distance =
        Func::cust("vec_distance_cosine").arg(column("embedding")).arg(Query::select().expr(stored_form(to)).take());
    let mut found = HashMap::new();
    for files in files.chunks(LIST_ITEMS) {
        let mut query = select(PASSAGES, &["file"]);
        query.expr(distance.clone()).column((PASSAGES, "hash"));
        query.inner_join(VECTORS, Expr::col((VECTORS, "hash")).equals((PASSAGES, "hash")));
        query.and_where(column("file").is_in(files.iter().map(|file| file.id)));
        for (file, passage) in sql.rows(&query, |row| Ok((row.count()?, (row.real()?, row.bytes()?))))? {
            if found.get(&file).is_none_or(|best| passage < *best) {
                found.insert(file, passage);
            }
        }
    }
    Ok(found)
}

fn is_unused() -> Expr {
    let uses = select(PASSAGES, &["file"]).and_where(Expr::col((PASSAGES, "hash")).equals((VECTORS, "hash"))).take();
    Expr::exists(uses).not()
}

/// Returns the hashes of vectors that no file has.
pub(super) fn unused_vectors(sql: &mut Sql<'_>) -> Result<Vec<Vec<u8>>> {
    sql.rows(select(VECTORS, &["hash"]).and_where(is_unused()).limit(100_000), Fields::bytes)
}

pub(super) fn delete_if_unused(sql: &mut Sql<'_>, hashes: &[Vec<u8>]) -> Result<()> {
    sql.delete(VECTORS, column("hash").is_in(hashes.iter().cloned()).and(is_unused())).map(drop)
}
