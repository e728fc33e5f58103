//! Finds renames by content. That is all that is left of one after git or an editor has written the file anew.
//!
//! The steps and the measure of similarity are git's: equal content, then a similar file of the same name, then the most
//! similar file. Where git would break a tie, or fall back on a second choice, no rename is found, because a wrong one
//! would carry an edit into an unrelated file.

use std::collections::{BTreeMap, HashMap, HashSet};

use nexus_kernel::Result;
use xxhash_rust::xxh3::xxh3_64;

use super::MAX_TEXT_BYTES;

/// The most pairs of files of one size whose bytes are compared.
const MAX_EXACT_PAIRS: usize = 4096;
/// The most pairs whose similarity is computed. Beyond that, only files of the same name are compared.
const MAX_SIMILAR_PAIRS: usize = 250_000;
/// The most content that is read to compute similarities, with the same consequence.
const MAX_SIMILARITY_BYTES: u64 = 32 << 20;
/// Content is compared in lines, and a longer line in pieces of this size.
const PIECE_BYTES: usize = 64;
/// The similarity of equal files.
const FULL_SCORE: u64 = 60_000;
const MIN_SCORE: u64 = FULL_SCORE / 2;
/// The similarity at which a file of the same name wins over a more similar one.
const MIN_NAMESAKE_SCORE: u64 = FULL_SCORE * 3 / 4;

/// A regular file that is not empty, and that only one side has.
pub trait Unpaired: Clone {
    fn path(&self) -> &[u8];
    fn size_bytes(&self) -> u64;
    /// Whether only an equal file can be its rename, as for one with further names.
    fn needs_equal_content(&self) -> bool;
    fn has_same_content(&self, other: &Self) -> Result<bool>;
    fn read(&self) -> Result<Vec<u8>>;

    fn name(&self) -> &[u8] {
        super::path::file_name(self.path())
    }
}

/// A deleted file, and the added one that it has become.
#[derive(Clone)]
pub struct Rename<F> {
    pub old: F,
    pub new: F,
}

/// Pairs deleted files with added ones.
pub fn find<F: Unpaired>(deleted: Vec<F>, added: Vec<F>) -> Result<Vec<Rename<F>>> {
    let mut files = Files { deleted, added };
    let mut renames = files.equal()?;
    let old_paths: HashSet<_> = renames.iter().map(|rename| rename.old.path()).collect();
    let new_paths: HashSet<_> = renames.iter().map(|rename| rename.new.path()).collect();
    let is_comparable = |file: &F| !file.needs_equal_content() && file.size_bytes() <= MAX_TEXT_BYTES;
    files.deleted.retain(|file| is_comparable(file) && !old_paths.contains(file.path()));
    files.added.retain(|file| is_comparable(file) && !new_paths.contains(file.path()));
    renames.extend(files.similar()?);
    Ok(renames)
}

struct Files<F> {
    deleted: Vec<F>,
    added: Vec<F>,
}

/// A possible rename, by the positions of its files in [`Files`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Candidate {
    deleted: usize,
    added: usize,
}

/// How good a candidate is. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_namesake: bool,
    score: u64,
}

impl<F: Unpaired> Files<F> {
    fn rename(&self, candidate: Candidate) -> Option<Rename<F>> {
        Some(Rename {
            old: self.deleted.get(candidate.deleted)?.clone(),
            new: self.added.get(candidate.added)?.clone(),
        })
    }

    /// Returns the positions of the deleted and of the added files that have each key.
    fn groups<'a, K: Ord>(&'a self, key: impl Fn(&'a F) -> K) -> impl Iterator<Item = Group> {
        let mut groups: BTreeMap<K, Group> = BTreeMap::new();
        for (at, entry) in self.deleted.iter().enumerate() {
            groups.entry(key(entry)).or_default().deleted.push(at);
        }
        for (at, entry) in self.added.iter().enumerate() {
            groups.entry(key(entry)).or_default().added.push(at);
        }
        groups.into_values()
    }

    fn equal(&self) -> Result<Vec<Rename<F>>> {
        let mut budget = MAX_EXACT_PAIRS;
        let mut ranked = Vec::new();
        for group in self.groups(|entry| entry.size_bytes()) {
            let Some(rest) = budget.checked_sub(group.pairs()) else { continue };
            budget = rest;
            for candidate in group.candidates() {
                if let Some(Rename { old, new }) = self.rename(candidate)
                    && old.has_same_content(&new)?
                {
                    ranked.push((candidate, Rank { is_namesake: old.name() == new.name(), score: FULL_SCORE }));
                }
            }
        }
        Ok(self.best(ranked))
    }

    fn similar(&self) -> Result<Vec<Rename<F>>> {
        let unique = self.groups(|entry| entry.name()).filter(|group| group.pairs() == 1);
        let namesakes: HashSet<Candidate> = unique.flat_map(|group| group.candidates()).collect();
        let all = Group { deleted: (0..self.deleted.len()).collect(), added: (0..self.added.len()).collect() };
        let bytes: u64 = self.deleted.iter().chain(&self.added).map(|entry| entry.size_bytes()).sum();
        let compares_all = all.pairs() <= MAX_SIMILAR_PAIRS && bytes <= MAX_SIMILARITY_BYTES;
        let candidates = if compares_all { all.candidates() } else { namesakes.iter().copied().collect() };
        let sizes = candidates
            .iter()
            .filter_map(|one| self.rename(*one))
            .map(|one| one.old.size_bytes() + one.new.size_bytes());
        if !compares_all && sizes.sum::<u64>() > MAX_SIMILARITY_BYTES {
            return Ok(Vec::new());
        }
        let mut old_pieces = PieceCache::default();
        let mut new_pieces = PieceCache::default();
        let mut ranked = Vec::new();
        for candidate in candidates {
            let Some(Rename { old, new }) = self.rename(candidate) else { continue };
            let larger = old.size_bytes().max(new.size_bytes());
            if old.size_bytes().min(new.size_bytes()) * FULL_SCORE < larger * MIN_SCORE {
                continue;
            }
            let score = common_bytes(old_pieces.of(&old)?, new_pieces.of(&new)?) * FULL_SCORE / larger;
            let is_namesake = score >= MIN_NAMESAKE_SCORE && namesakes.contains(&candidate);
            if is_namesake || compares_all && score >= MIN_SCORE {
                ranked.push((candidate, Rank { is_namesake, score }));
            }
        }
        Ok(self.best(ranked))
    }

    /// Returns the candidates that rank above all others of both their files.
    fn best(&self, ranked: Vec<(Candidate, Rank)>) -> Vec<Rename<F>> {
        let winners = |file: fn(&Candidate) -> usize| -> HashSet<Candidate> {
            let mut leaders: HashMap<usize, (Rank, Option<Candidate>)> = HashMap::new();
            for (candidate, rank) in &ranked {
                let leader = leaders.entry(file(candidate)).or_insert((*rank, Some(*candidate)));
                if *rank > leader.0 {
                    *leader = (*rank, Some(*candidate));
                } else if *rank == leader.0 && leader.1 != Some(*candidate) {
                    leader.1 = None;
                }
            }
            leaders.into_values().filter_map(|(_, candidate)| candidate).collect()
        };
        let of_deleted = winners(|candidate| candidate.deleted);
        let of_added = winners(|candidate| candidate.added);
        of_deleted.intersection(&of_added).filter_map(|candidate| self.rename(*candidate)).collect()
    }
}

/// Positions in [`Files`].
#[derive(Default)]
struct Group {
    deleted: Vec<usize>,
    added: Vec<usize>,
}

impl Group {
    fn pairs(&self) -> usize {
        self.deleted.len().saturating_mul(self.added.len())
    }

    fn candidates(&self) -> Vec<Candidate> {
        let with = |deleted: usize| self.added.iter().map(move |added| Candidate { deleted, added: *added });
        self.deleted.iter().copied().flat_map(with).collect()
    }
}

/// A piece of a file's content: 56 bits of its hash, and its length in the low byte.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Piece(u64);

/// The sorted pieces of the files that have been read.
#[derive(Default)]
struct PieceCache(HashMap<Vec<u8>, Vec<Piece>>);

impl PieceCache {
    fn of(&mut self, file: &impl Unpaired) -> Result<&[Piece]> {
        if !self.0.contains_key(file.path()) {
            self.0.insert(file.path().to_vec(), pieces(&file.read()?));
        }
        Ok(self.0.get(file.path()).map_or(&[], Vec::as_slice))
    }
}

fn pieces(content: &[u8]) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        let without_cr = line.strip_suffix(b"\r\n").map(|text| [text, b"\n"].concat());
        let parts = without_cr.as_deref().unwrap_or(line).chunks(PIECE_BYTES);
        pieces.extend(parts.map(|part| Piece(xxh3_64(part) << 8 | part.len() as u64)));
    }
    pieces.sort_unstable();
    pieces
}

fn common_bytes(mut old: &[Piece], mut new: &[Piece]) -> u64 {
    let mut bytes = 0;
    while let ([a, old_rest @ ..], [b, new_rest @ ..]) = (old, new) {
        if a.0 == b.0 {
            bytes += a.0 & 0xFF;
        }
        if a.0 <= b.0 {
            old = old_rest;
        }
        if b.0 <= a.0 {
            new = new_rest;
        }
    }
    bytes
}
