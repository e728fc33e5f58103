//! Answers searches: ranks the indexed files, and reads the best that the caller may see.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use nexus_kernel::util::cold::{ColdCollect, ColdSort};

use super::reader::{Reader, still_at};
use super::store::{self, File, Index};
use super::text::{self, Passage};
use super::{Hit, Search};
use crate::error::{Result, invalid, refused};
use crate::host::join;

const MAX_QUERY_BYTES: usize = 1000;
const MAX_QUERY_WORDS: usize = 64;
const MAX_HITS: usize = 1000;
/// The usual parameters of BM25: how soon more uses of a word stop counting, and how much a file's length matters.
const K1: f64 = 1.2;
const B: f64 = 0.75;

pub(crate) struct Question<'a> {
    pub query: &'a str,
    pub is_semantic: bool,
    /// From the volume's root.
    pub below: &'a Path,
    pub limit: usize,
}

/// Indexed files by path, each with a score. Lower is better.
type Ranking<T> = BTreeMap<PathBuf, (f64, File, T)>;
/// Whether the caller may see an indexed file, and it still is at that path.
type Filter<'a> = dyn Fn(&Path, &File) -> Result<bool> + 'a;

impl Search {
    pub(super) fn answer(
        &self,
        question: &Question<'_>,
        is_visible: &dyn Fn(&Path) -> bool,
        reader: &Reader,
    ) -> Result<Vec<Hit>> {
        let Question { query, below, limit, .. } = *question;
        if query.trim().is_empty() || query.len() > MAX_QUERY_BYTES || !(1..=MAX_HITS).contains(&limit) {
            return Err(invalid!(
                "a search needs a query of 1 to {MAX_QUERY_BYTES} bytes, and a limit of 1 to {MAX_HITS}"
            ));
        }
        let (tree, indexes) = (&self.parts.tree, self.indexes(below)?);
        if indexes.is_empty() {
            return Err(
                refused!(NotFound, "nothing is indexed there").hint("`nexus-fuse index add DIR` makes an index")
            );
        }
        let accepts = |path: &Path, file: &File| {
            Ok(path.starts_with(below) && still_at(tree, path, file)?.is_some() && is_visible(path))
        };
        let hits = if question.is_semantic {
            self.read_best(self.rank_by_vectors(query, &indexes, below)?, limit, &accepts, reader, |text, hash| {
                text::passages(text).into_iter().find(|passage| passage.hash() == *hash)
            })
        } else {
            let (ranking, weights) = self.rank_by_words(&text::query_words(query), &indexes, &accepts)?;
            self.read_best(ranking, limit, &|_, _| Ok(true), reader, |text, ()| text::best_excerpt(text, &weights))
        };
        hits.inspect(|_| _ = self.counts.queries.fetch_add(1, Ordering::Relaxed))
    }

    /// Ranks with BM25, and returns the weight of each word too. All statistics come from the matching files that the
    /// caller may see, so that the order tells nothing about other files.
    fn rank_by_words(
        &self,
        words: &BTreeSet<String>,
        indexes: &[(PathBuf, Index)],
        accepts: &Filter<'_>,
    ) -> Result<(Ranking<()>, BTreeMap<String, f64>)> {
        if !(1..=MAX_QUERY_WORDS).contains(&words.len()) {
            return Err(invalid!("a query needs 1 to {MAX_QUERY_WORDS} different words, of letters or digits"));
        }
        let (mut sql, mut refused) = (self.parts.db.read()?, BTreeSet::new());
        let mut matches = BTreeMap::<PathBuf, (File, BTreeMap<&String, u64>)>::new();
        for (word, (dir, index)) in words.iter().flat_map(|word| indexes.iter().map(move |index| (word, index))) {
            for (file, uses) in store::files_with(&mut sql, index, word)? {
                let path = join(dir, &file.path);
                let is_known = matches.get(&path).is_some_and(|(known, _)| known.inode == file.inode);
                if is_known || !refused.contains(&file.id) && accepts(&path, &file)? {
                    matches.entry(path).or_insert((file, BTreeMap::new())).1.insert(word, uses);
                } else {
                    refused.insert(file.id);
                }
            }
        }
        let total = matches.len() as f64;
        let mean_words = matches.values().map(|(file, _)| file.words as f64).sum::<f64>() / total;
        let weight = |word: &String| {
            let with = matches.values().filter(|(_, uses)| uses.contains_key(word)).count() as f64;
            (word.clone(), ((total - with + 0.5) / (with + 0.5)).ln_1p())
        };
        let weights: BTreeMap<_, _> = words.iter().map(weight).cold_collect();
        let ranking = matches.into_iter().map(|(path, (file, uses))| {
            let damping = K1 * (1.0 - B + B * file.words as f64 / mean_words);
            let parts = uses
                .iter()
                .filter_map(|(word, uses)| Some(weights.get(*word)? * *uses as f64 / (*uses as f64 + damping)));
            (path, (-parts.sum::<f64>(), file, ()))
        });
        Ok((ranking.collect(), weights))
    }

    /// Compares the query with every passage. An approximate index could fill its results with hidden files.
    fn rank_by_vectors(&self, query: &str, indexes: &[(PathBuf, Index)], below: &Path) -> Result<Ranking<Vec<u8>>> {
        let mut sql = self.parts.db.read()?;
        let model = store::model(&mut sql)?.ok_or_else(|| {
            refused!(
                InvalidState,
                "semantic search needs an endpoint, which an admin sets with `nexus-fuse index embeddings`"
            )
        })?;
        let vectors = model.embed(&[query], &|| true);
        let vectors = vectors.inspect_err(|_| _ = self.counts.embedding_failures.fetch_add(1, Ordering::Relaxed))?;
        let mut ranking = Ranking::new();
        for ((dir, index), vector) in indexes.iter().zip(vectors.iter().cycle()) {
            let mut files = store::files(&mut sql, index, &store::path_key(dir, below))?;
            files.retain(|file| file.words > 0);
            let mut nearest = store::nearest(&mut sql, &files, vector)?;
            ranking.extend(files.into_iter().filter_map(|file| {
                let (distance, hash) = nearest.remove(&file.id)?;
                Some((join(dir, &file.path), (distance, file, hash)))
            }));
        }
        Ok(ranking)
    }

    /// Goes down a ranking until enough files have been accepted and still have what they were found for.
    fn read_best<T>(
        &self,
        ranking: Ranking<T>,
        limit: usize,
        accepts: &Filter<'_>,
        reader: &Reader,
        excerpt: impl for<'t> Fn(&'t str, &T) -> Option<Passage<'t>>,
    ) -> Result<Vec<Hit>> {
        let (mut ranking, mut hits) = (Vec::from_iter(ranking), Vec::new());
        ranking.cold_sort_by(|(_, (one, ..)), (_, (other, ..))| one.total_cmp(other));
        for (path, (_, file, clue)) in ranking {
            if hits.len() == limit {
                break;
            }
            let content =
                accepts(&path, &file)?.then(|| reader.indexed_text(&self.parts.tree, &path, &file)).transpose()?;
            if let Some(Passage { line, text }) = content.flatten().as_deref().and_then(|text| excerpt(text, &clue)) {
                hits.push(Hit { path, line, excerpt: text.to_owned() });
            }
        }
        Ok(hits)
    }
}
