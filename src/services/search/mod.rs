//! [`Search`]: keyword and semantic search in indexed directories.
//!
//! The record store has each file's words and vectors, but not its text. It only ranks: a hit and its excerpt come from
//! the file as it is at the time of the search.

mod dispatch;
mod embedder;
mod endpoint;
mod indexer;
mod query;
mod reader;
mod store;
mod text;
mod work;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use nexus_kernel::util::cold::ColdSort;
use parking_lot::Mutex;

use crate::api::RawPath;
use crate::api::search::{Endpoint, IndexInfo};
use crate::error::{Error, Result, refused};
use crate::event_bus::Topic;
use crate::event_log::closes;
use crate::parts::Parts;
use crate::registry::{Context, Metric, Service, Trouble, TroubleKind};
use crate::tasks::Identity;
use crate::util::Worker;

use endpoint::Model;
use query::Question;
use reader::Reader;
use store::Index;
pub(crate) use store::{create_tables, has_index_of};

const NAME: &str = "search";
const MAX_INDEXES: usize = 64;

/// A file that a search has found.
pub(crate) struct Hit {
    /// From the volume's root.
    pub path: PathBuf,
    /// The first line of the excerpt, from 1.
    pub line: u64,
    pub excerpt: String,
}

/// What other services can ask of the index.
pub(crate) trait SearchIndex: Send + Sync {
    /// Returns the best files below a directory, one hit each and best first, of those that `is_visible` accepts. Equal
    /// scores are ordered by path. Excerpts are read from the live files, past all guards. Fails if no index overlaps
    /// the directory.
    fn find(
        &self,
        query: &str,
        is_semantic: bool,
        below: &Path,
        limit: usize,
        is_visible: &dyn Fn(&Path) -> bool,
    ) -> Result<Vec<Hit>>;
}

impl SearchIndex for Search {
    fn find(
        &self,
        query: &str,
        is_semantic: bool,
        below: &Path,
        limit: usize,
        is_visible: &dyn Fn(&Path) -> bool,
    ) -> Result<Vec<Hit>> {
        self.answer(&Question { query, is_semantic, below, limit }, is_visible, &Reader::Direct)
    }
}

pub(crate) struct Search {
    this: Weak<Search>,
    parts: Parts,
    counts: Counts,
    is_stopping: AtomicBool,
    threads: Mutex<Vec<Worker>>,
}

#[derive(Default)]
struct Counts {
    queries: AtomicU64,
    indexed: AtomicU64,
    index_failures: AtomicU64,
    embedded: AtomicU64,
    embedding_failures: AtomicU64,
    /// The indexes that were full or failing in the last round.
    stalled: AtomicU64,
}

impl Search {
    pub(crate) fn new(parts: Parts) -> Arc<Search> {
        let (counts, is_stopping, threads) = Default::default();
        Arc::new_cyclic(|this| Search { this: this.clone(), parts, counts, is_stopping, threads })
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Returns the indexes above, at and below a path, each with its directory, in the order of those.
    fn indexes(&self, overlapping: &Path) -> Result<Vec<(PathBuf, Index)>> {
        self.select(store::indexes(&mut self.parts.db.read()?)?, overlapping)
    }

    fn select(&self, all: Vec<Index>, overlapping: &Path) -> Result<Vec<(PathBuf, Index)>> {
        let sites = self.parts.tree.zone_sites()?;
        let mut found: Vec<_> = all.into_iter().filter_map(|index| Some((index.dir(&sites)?, index))).collect();
        found
            .retain(|(dir, index)| !index.is_removed && (dir.starts_with(overlapping) || overlapping.starts_with(dir)));
        found.cold_sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(found)
    }

    /// Starts to index a directory. One that has an index is scanned again.
    fn add(&self, dir: &Path, added_by: &Identity) -> Result<Index> {
        let sites = self.parts.tree.zone_sites()?;
        let around = sites.values().filter_map(|site| Some((site.id, dir.strip_prefix(&site.path).ok()?)));
        let (zone, path) =
            around.min_by_key(|(_, rest)| rest.as_os_str().len()).ok_or(nexus_kernel::Error::NotFound)?;
        let id = self.parts.revision.change(|sql| {
            let all = self.select(store::indexes(sql)?, Path::new("/"))?;
            if let Some((_, index)) = all.iter().find(|(other, _)| other == dir) {
                return Ok(index.id);
            }
            if all.len() >= MAX_INDEXES {
                return Err(refused!(LimitExceeded, "a volume has at most {MAX_INDEXES} indexes"));
            }
            let index = store::add_index(sql, zone, path, added_by)?;
            closes::subscribe(sql, &index.subscriber()).map(|()| index.id)
        })?;
        self.request_scan(id)
    }

    /// Hides an index at once. Its rows are deleted in the background.
    fn remove(&self, id: u64) -> Result<()> {
        self.parts.revision.change(|sql| {
            let index = store::change(sql, id, |index| index.is_removed = true)?;
            closes::unsubscribe(sql, &index.subscriber())
        })?;
        self.parts.bus.signal(Topic::Log);
        Ok(())
    }

    /// Has an index compared with its files, and failed work tried again at once.
    fn request_scan(&self, id: u64) -> Result<Index> {
        let index = self.parts.db.transact(|sql| store::change(sql, id, Index::request_scan))?;
        self.parts.bus.signal(Topic::Log);
        Ok(index)
    }

    fn describe(&self, index: &Index, path: RawPath) -> Result<IndexInfo> {
        let mut sql = self.parts.db.read()?;
        let files_to_embed = store::model(&mut sql)?.map(|_| store::count_unembedded(&mut sql, index)).transpose()?;
        Ok(IndexInfo {
            path,
            added_by: index.added_by.name.clone(),
            files: index.files,
            bytes: index.bytes,
            skipped: index.skipped,
            is_scanning: index.scans_done < index.scans_wanted,
            is_full: index.is_full,
            files_to_embed,
            error: index.words.error.clone(),
            embedding_error: index.vectors.error.clone().filter(|_| files_to_embed > Some(0)),
        })
    }

    fn endpoint(&self) -> Result<Option<Endpoint>> {
        Ok(store::model(&mut self.parts.db.read()?)?.map(|model| model.endpoint))
    }

    /// Tests an endpoint, and uses it from now on. The vectors of another model are deleted.
    fn set_endpoint(&self, endpoint: Option<&Endpoint>) -> Result<()> {
        if endpoint.is_some() {
            self.parts.host.records().and_then(|store| store.enable_vectors()).map_err(Error::Store)?;
        }
        let model = endpoint.map(|endpoint| Model::probe(endpoint, &|| !self.is_stopping())).transpose()?;
        self.parts.db.transact(|sql| store::set_model(sql, model.as_ref()))?;
        self.parts.bus.signal(Topic::Log);
        Ok(())
    }
}

impl Service for Search {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "keyword and semantic search in indexed directories"
    }

    fn needs(&self) -> &[&str] {
        &[crate::namespaces::Namespaces::NAME]
    }

    /// Embedding has a thread of its own, so that the endpoint cannot delay keyword search.
    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        self.is_stopping.store(false, Ordering::SeqCst);
        let spawn = |name, run: fn(&Search)| {
            let this = self.this.upgrade().ok_or(nexus_kernel::Error::Stale)?;
            Worker::spawn(name, move |_| run(&this)).map(|thread| self.threads.lock().push(thread))
        };
        spawn("search-words", indexer::run)
            .and_then(|()| spawn("search-vectors", embedder::run))
            .inspect_err(|_| self.stop())
    }

    fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.parts.bus.wake(Topic::Log);
        self.threads.lock().clear();
    }

    fn troubles(&self) -> Vec<Trouble> {
        let stalled = self.counts.stalled.load(Ordering::Relaxed);
        let message = format!("indexes are not kept up to date ({stalled}): `nexus-fuse index ls` says why");
        (stalled > 0).then(|| Trouble::new(TroubleKind::IndexStalled, message)).into_iter().collect()
    }

    fn metrics(&self) -> Vec<Metric> {
        let Counts { queries, indexed, index_failures, embedded, embedding_failures, .. } = &self.counts;
        let counters = [
            ("nexus_searches_total", "Searches that this daemon has answered.", queries),
            ("nexus_indexed_files_total", "Files that this daemon has read into an index.", indexed),
            (
                "nexus_index_failures_total",
                "Updates of an index that failed, and files that could not be read.",
                index_failures,
            ),
            ("nexus_embedded_passages_total", "Passages whose vectors this daemon has stored.", embedded),
            ("nexus_embedding_failures_total", "Failed attempts to embed passages or a query.", embedding_failures),
        ];
        counters
            .map(|(name, help, count)| Metric { name, help, is_counter: true, value: count.load(Ordering::Relaxed) })
            .into()
    }
}
