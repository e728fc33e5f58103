//! [`StatCache`]: the results of recent listings, so that a stat(2) after a listing costs no request.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::{Duration, Instant};

use nexus_drivers::object_store::{ObjectInfo, Page};

use crate::inodes::Target;

/// The most keys that are cached.
const MAX_KEYS: usize = 100_000;
/// The most pages, and the most changed keys, that are remembered.
const MAX_PAGES: usize = 20_000;
const MAX_CHANGES: usize = 1024;
/// The most keys that are scanned for the files to prefetch. A large subdirectory may lie between two of them.
const MAX_SCANNED_KEYS: usize = 1000;

/// What each key refers to, and when that was fetched.
#[derive(Default)]
pub(crate) struct StatCache {
    seen: BTreeMap<String, (Target, Instant)>,
    /// The keys that were changed here last, and when. A page that was requested earlier may be outdated for them.
    changes: VecDeque<(String, Instant)>,
    /// A page that was requested before this time may be outdated for any key.
    changed: Option<Instant>,
    /// The pages of listed directories, by the directory's prefix and the page's first key.
    pages: BTreeMap<(String, String), PageToken>,
}

/// How to fetch a page of a directory again.
struct PageToken {
    token: Option<String>,
    /// When it was requested, unless its entries have been evicted.
    fetched: Option<Instant>,
    /// The time of the last cache miss on one of its keys.
    missed: Option<Instant>,
}

impl StatCache {
    /// Caches a page of the directory `dir`, or of a search by prefix, given the time at which it was requested.
    pub(crate) fn note(&mut self, dir: &str, page: &Page, requested: Instant) {
        if self.changed.is_some_and(|changed| changed >= requested) {
            return;
        }
        if self.seen.len() > MAX_KEYS {
            self.seen.clear();
            self.pages.values_mut().for_each(|mark| mark.fetched = None);
        }
        let ends = [page.objects.last().map(|object| &object.key), page.prefixes.last()];
        let last = ends.into_iter().flatten().max();
        for object in page.objects.iter().filter(|object| object.key != dir) {
            let key = &object.key;
            // Skip an object that a directory of the same name on the next page could hide.
            if page.next.is_none() || last.is_some_and(|last| last.bytes().gt(key.bytes().chain(*b"/"))) {
                self.seen.insert(key.clone(), (Target::File(object.clone()), requested));
            }
        }
        for key in &page.prefixes {
            self.seen.insert(key.clone(), (Target::Dir, requested));
        }
        for (key, _) in self.changes.iter().rev().take_while(|(_, changed)| *changed >= requested) {
            self.seen.remove(key);
        }
    }

    /// Remembers the `token` that fetches a page of the directory with this `prefix`.
    pub(crate) fn note_page(&mut self, prefix: &str, token: Option<String>, page: &Page, requested: Instant) {
        let firsts = [page.objects.first().map(|object| &object.key), page.prefixes.first()];
        let Some(first) = firsts.into_iter().flatten().min() else { return };
        if self.pages.len() >= MAX_PAGES {
            self.pages.clear();
        }
        let first = if token.is_some() { first.clone() } else { String::new() };
        self.pages.insert((prefix.to_owned(), first), PageToken { token, fetched: Some(requested), missed: None });
    }

    /// Records a cache miss for `key`. At the second miss on a page `within` that time, somebody is going through the
    /// directory: returns the prefix and token with which to fetch the whole page again.
    pub(crate) fn page_to_refetch(&mut self, key: &str, within: Duration) -> Option<(String, Option<String>)> {
        let prefix = key.rsplit_once('/').map_or(String::new(), |(dir, _)| format!("{dir}/"));
        let (_, mark) =
            self.pages.range_mut((prefix.clone(), String::new())..=(prefix.clone(), key.into())).next_back()?;
        let is_recent = |time: Option<Instant>| time.is_some_and(|time| time.elapsed() < within);
        if !is_recent(mark.missed.replace(Instant::now())) || is_recent(mark.fetched) {
            return None;
        }
        mark.fetched = mark.missed;
        Some((prefix, mark.token.clone()))
    }

    /// Returns what a key refers to and when that was fetched, unless the entry is older than `within`.
    pub(crate) fn get(&self, key: &str, within: Duration) -> Option<(Target, Instant)> {
        self.seen.get(key).filter(|(_, requested)| requested.elapsed() < within).cloned()
    }

    /// Renews an entry, because a request that started at the given time found the same ETag.
    pub(crate) fn confirm(&mut self, key: &str, etag: &Option<String>, requested: Instant) {
        if let Some((Target::File(info), seen)) = self.seen.get_mut(key)
            && etag.is_some()
            && info.etag == *etag
        {
            *seen = (*seen).max(requested);
        }
    }

    /// Invalidates a key that was changed here or found to be outdated.
    pub(crate) fn changed(&mut self, key: &str) {
        self.seen.remove(key);
        self.changes.push_back((key.to_owned(), Instant::now()));
        if self.changes.len() > MAX_CHANGES {
            self.changed = self.changed.max(self.changes.pop_front().map(|(_, changed)| changed));
        }
    }

    /// Invalidates all keys, after a rename.
    pub(crate) fn clear(&mut self) {
        self.seen.clear();
        self.changed = Some(Instant::now());
    }

    /// The objects that follow a key in its directory.
    pub(crate) fn after<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a ObjectInfo> {
        let dir = key.rsplit_once('/').map_or("", |(dir, _)| dir);
        let below = move |other: &'a str| match dir {
            "" => Some(other),
            dir => other.strip_prefix(dir)?.strip_prefix('/'),
        };
        let later = self.seen.range::<str, _>((Bound::Excluded(key), Bound::Unbounded)).take(MAX_SCANNED_KEYS);
        let siblings = later.map_while(move |(other, (found, _))| Some((below(other)?, found)));
        siblings.filter_map(|(name, found)| match found {
            Target::File(info) if !name.contains('/') => Some(info),
            _ => None,
        })
    }
}
