//! What was seen of a bucket lately, so that who lists a directory and then looks at its files asks for nothing
//! twice; and who reads these one after the other, so that the next ones are fetched meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::{Duration, Instant};

use nexus::cloud::{ObjectInfo, Page};

use super::line::Content;
use super::tree::Found;

/// Keys that are remembered at the most.
const MOST: usize = 100_000;
/// The most pages, and the most changed keys, that are remembered.
const MAX_PAGES: usize = 20_000;
const MAX_CHANGES: usize = 1024;
/// Objects that are fetched ahead of a reader: at the most, and how large each may be.
const AHEAD: usize = 16;
const SMALL: u64 = 1 << 20;
/// Among how many of the next files the one that is read next has to be: some may be passed over.
const NEAR: usize = 4;
/// Keys that are looked at to find them: there may be many below a directory that stands between two files.
const LOOK: usize = 1000;
/// How long what was fetched waits for its reader. Who opens the file learns its state then, so it may be used however
/// soon anything else is asked for again.
const WAITS: Duration = Duration::from_secs(10);
/// Files that were read in order before more are fetched.
const ENOUGH: usize = 2;

/// What keys stand for, and when that was asked for.
#[derive(Default)]
pub struct Known {
    seen: BTreeMap<String, (Found, Instant)>,
    /// The keys that were changed here last, and when. A page that was requested earlier may be outdated for them.
    changes: VecDeque<(String, Instant)>,
    /// A page that was requested before this time may be outdated for any key.
    changed: Option<Instant>,
    /// The pages of listed directories, by the directory's prefix and the page's first key.
    pages: BTreeMap<(String, String), PageMark>,
}

/// How to fetch a page of a directory again.
struct PageMark {
    token: Option<String>,
    /// When it was requested, unless its entries have been evicted.
    fetched: Option<Instant>,
    /// When one of its keys was last looked up in vain.
    missed: Option<Instant>,
}

impl Known {
    /// Takes in a page of the directory `dir`, or of keys that begin so, which was asked for at that time.
    pub fn note(&mut self, dir: &str, page: &Page, asked: Instant) {
        if self.changed.is_some_and(|changed| changed >= asked) {
            return;
        }
        if self.seen.len() > MOST {
            self.seen.clear();
            self.pages.values_mut().for_each(|mark| mark.fetched = None);
        }
        let ends = [page.objects.last().map(|object| &object.key), page.prefixes.last()];
        let last = ends.into_iter().flatten().max();
        for object in page.objects.iter().filter(|object| object.key != dir) {
            let key = &object.key;
            // Unless a directory of that name, which hides it, may come on the next page.
            if page.next.is_none() || last.is_some_and(|last| last.bytes().gt(key.bytes().chain([b'/']))) {
                self.seen.insert(key.clone(), (Found::File(object.clone()), asked));
            }
        }
        for key in &page.prefixes {
            self.seen.insert(key.clone(), (Found::Dir, asked));
        }
        for (key, _) in self.changes.iter().rev().take_while(|(_, changed)| *changed >= asked) {
            self.seen.remove(key);
        }
    }

    /// Remembers the `token` that fetches a page of the directory with this `prefix`.
    pub fn note_page(&mut self, prefix: &str, token: Option<String>, page: &Page, asked: Instant) {
        let firsts = [page.objects.first().map(|object| &object.key), page.prefixes.first()];
        let Some(first) = firsts.into_iter().flatten().min() else { return };
        if self.pages.len() >= MAX_PAGES {
            self.pages.clear();
        }
        let first = if token.is_some() { first.clone() } else { String::new() };
        self.pages.insert((prefix.to_owned(), first), PageMark { token, fetched: Some(asked), missed: None });
    }

    /// Records a cache miss for `key`. At the second miss on a page `within` that time, somebody is going through the
    /// directory: returns the prefix and token with which to fetch the whole page again.
    pub fn page_to_refetch(&mut self, key: &str, within: Duration) -> Option<(String, Option<String>)> {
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

    /// What a key stands for, if that was asked for within this time, and when.
    pub fn get(&self, key: &str, within: Duration) -> Option<(Found, Instant)> {
        self.seen.get(key).filter(|(_, asked)| asked.elapsed() < within).cloned()
    }

    /// An object was still in this state, as a request has shown that began then.
    pub fn confirm(&mut self, key: &str, etag: &Option<String>, asked: Instant) {
        if let Some((Found::File(info), seen)) = self.seen.get_mut(key)
            && etag.is_some()
            && info.etag == *etag
        {
            *seen = (*seen).max(asked);
        }
    }

    /// A key was changed here just now, or is another one than was known.
    pub fn changed(&mut self, key: &str) {
        self.seen.remove(key);
        self.changes.push_back((key.to_owned(), Instant::now()));
        if self.changes.len() > MAX_CHANGES {
            self.changed = self.changed.max(self.changes.pop_front().map(|(_, changed)| changed));
        }
    }

    /// Names of directories were changed here.
    pub fn clear(&mut self) {
        self.seen.clear();
        self.changed = Some(Instant::now());
    }

    /// The objects that follow a key in its directory.
    fn after<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a ObjectInfo> {
        let dir = key.rsplit_once('/').map_or("", |(dir, _)| dir);
        let below = move |other: &'a str| match dir {
            "" => Some(other),
            dir => other.strip_prefix(dir)?.strip_prefix('/'),
        };
        let later = self.seen.range::<str, _>((Bound::Excluded(key), Bound::Unbounded)).take(LOOK);
        let beside = later.map_while(move |(other, (found, _))| Some((below(other)?, found)));
        beside.filter_map(|(name, found)| match found {
            Found::File(info) if !name.contains('/') => Some(info),
            _ => None,
        })
    }
}

/// Who reads the files of a directory in their order.
#[derive(Default)]
pub struct Order {
    last: String,
    /// Files that were read in order.
    count: usize,
    /// What was fetched for files that nobody has opened yet, and since when.
    ready: VecDeque<(ObjectInfo, Content, Instant)>,
}

impl Order {
    /// Notes that an object is read; answers which to fetch for who goes on like this, and what was fetched of it.
    pub fn read(&mut self, object: &ObjectInfo, known: &Known) -> (Vec<ObjectInfo>, Option<Content>) {
        let goes_on = known.after(&self.last).take(NEAR).any(|next| next.key == object.key);
        self.count = if goes_on { self.count + 1 } else { 0 };
        self.last.clone_from(&object.key);
        let at = self.ready.iter().position(|(ready, ..)| ready.key == object.key && ready.etag == object.etag);
        let mine = at.and_then(|at| self.ready.remove(at)).map(|(_, content, _)| content);
        if self.count < ENOUGH {
            return (Vec::new(), mine);
        }
        let next = known.after(&object.key).take((2 * self.count).min(AHEAD));
        let is_wanted = |next: &&ObjectInfo| {
            let is_there = self.ready.iter().any(|(ready, ..)| ready.key == next.key);
            (1..=SMALL).contains(&next.size) && next.etag.is_some() && !is_there
        };
        (next.filter(is_wanted).cloned().collect(), mine)
    }

    /// Keeps what is being fetched for a file that will be opened; answers what nobody has come for.
    pub fn keep(&mut self, object: ObjectInfo, content: Content) -> Vec<Content> {
        self.ready.push_back((object, content, Instant::now()));
        let is_old = |(.., since): &(ObjectInfo, Content, Instant)| since.elapsed() > WAITS;
        let mut old = Vec::new();
        while self.ready.len() > 2 * AHEAD || self.ready.front().is_some_and(is_old) {
            old.extend(self.ready.pop_front().map(|(_, content, _)| content));
        }
        old
    }
}
