//! [`Prefetcher`]: the content that one handle has asked for ahead of its reader.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::state::Pending;
use crate::wire::MAX_DATA_BYTES;

const CHUNK_BYTES: u64 = MAX_DATA_BYTES as u64;
/// How far one handle reads ahead.
const MAX_WINDOW_BYTES: u64 = 6 << 20;
/// The most that all handles hold together.
const MAX_TOTAL_BYTES: u64 = 64 << 20;
/// Linux's own read-ahead sends requests out of order, by up to this much.
const REORDER_BYTES: u64 = 2 << 20;

/// A range that has been asked for. Data that is shorter ends with the file.
#[derive(Clone)]
pub(crate) struct Chunk {
    pub range: Range<u64>,
    pub pending: Pending,
}

pub(crate) struct Prefetcher {
    /// In order, each with the memory that it counts for.
    chunks: VecDeque<(Chunk, u64)>,
    generation: u64,
    /// Where the last read ended.
    next: u64,
    /// How much has been read sequentially.
    streak: u64,
    total_bytes: Arc<AtomicU64>,
}

impl Prefetcher {
    pub(super) fn new(total_bytes: Arc<AtomicU64>) -> Prefetcher {
        Prefetcher { chunks: VecDeque::new(), generation: 0, next: 0, streak: 0, total_bytes }
    }

    /// Keeps the content that came with the open.
    pub(super) fn preload(&mut self, chunk: Chunk, bytes: u64, generation: u64) {
        self.generation = generation;
        if self.has_room() {
            self.push(chunk, bytes);
        }
    }

    fn has_room(&self) -> bool {
        self.total_bytes.load(Ordering::Relaxed) + CHUNK_BYTES <= MAX_TOTAL_BYTES
    }

    fn push(&mut self, chunk: Chunk, bytes: u64) {
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.chunks.push_back((chunk, bytes));
    }

    fn drop_before(&mut self, offset: u64) {
        while let Some((_, bytes)) = self.chunks.front().filter(|(chunk, _)| chunk.range.end <= offset) {
            self.total_bytes.fetch_sub(*bytes, Ordering::Relaxed);
            self.chunks.pop_front();
        }
    }

    fn clear(&mut self) {
        self.drop_before(u64::MAX);
    }

    /// Returns chunks that cover `wanted` in order, and prefetches if the file is read sequentially. `current` has the
    /// file's generation and size if the server reports its changes. `ask` is told whether its range is a prefetch.
    pub(super) fn plan(
        &mut self,
        wanted: Range<u64>,
        current: Option<(u64, u64)>,
        mut ask: impl FnMut(Range<u64>, bool) -> Pending,
    ) -> Vec<Chunk> {
        let is_held = self.chunks.iter().any(|(chunk, _)| chunk.range.contains(&wanted.start));
        let is_sequential = wanted.start == self.next || is_held && wanted.start.abs_diff(self.next) <= REORDER_BYTES;
        let is_current = current.is_some_and(|(generation, _)| generation == self.generation);
        if !is_current || !is_held && !is_sequential {
            self.clear();
            (self.streak, self.generation) = (0, current.map_or(0, |(generation, _)| generation));
        }
        self.drop_before(wanted.start.saturating_sub(REORDER_BYTES));
        let (mut plan, mut at) = (Vec::new(), wanted.start);
        while at < wanted.end {
            let held = self.chunks.iter().map(|(chunk, _)| chunk).find(|chunk| chunk.range.contains(&at)).cloned();
            let range = at..wanted.end.min(at.saturating_add(CHUNK_BYTES));
            let chunk = held.unwrap_or_else(|| Chunk { pending: ask(range.clone(), false), range });
            at = chunk.range.end;
            plan.push(chunk);
        }
        let window = self.streak.saturating_mul(4).min(MAX_WINDOW_BYTES);
        (self.streak, self.next) = (self.streak + (wanted.end - wanted.start), wanted.end);
        let size = current.map_or(0, |(_, size)| size);
        let mut at = self.chunks.back().map_or(at, |(last, _)| last.range.end.max(at));
        while is_sequential && at < size.min(wanted.end.saturating_add(window)) && self.has_room() {
            let range = at..at + CHUNK_BYTES.min(window);
            at = range.end;
            self.push(Chunk { pending: ask(range.clone(), true), range: range.clone() }, range.end - range.start);
        }
        plan
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.clear();
    }
}
