//! [`Line`]: the way to a bucket, and what of its objects is being read.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus::cloud::{Bucket, ObjectInfo, ObjectRead, ObjectsRead, PAGE_KEYS, Page, Ranges};
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use super::known::Known;

/// For so long after a request failed, no other is tried.
const PAUSE: Duration = Duration::from_secs(1);

/// A bucket that may not answer.
pub struct Line {
    /// It.
    pub bucket: Bucket,
    /// When it did not answer.
    pub failed: Mutex<Option<Instant>>,
    /// What was seen in it.
    pub known: Mutex<Known>,
}

/// An object as it was at open(2), which is all that is read of it.
pub struct Content {
    state: Arc<State>,
    read: ObjectRead,
}

struct State {
    line: Arc<Line>,
    /// Changes when the object is renamed.
    key: Mutex<String>,
    etag: Option<String>,
}

impl Line {
    /// To a bucket.
    pub fn new(bucket: Bucket) -> Line {
        Line { bucket, failed: Mutex::default(), known: Mutex::default() }
    }

    /// Asks the bucket, unless it did not answer a moment ago.
    pub fn ask<T>(&self, request: impl FnOnce(&Bucket) -> Result<T>) -> Result<T> {
        if self.failed.lock().is_some_and(|when| when.elapsed() < PAUSE) {
            return Err(Error::Unavailable("the bucket did not answer a moment ago".to_owned()));
        }
        let began = Instant::now();
        let answer = request(&self.bucket);
        // A prompt refusal, such as a full quota, must not block the reads and deletions that would succeed.
        let is_silent = matches!(answer, Err(Error::Unavailable(_))) && began.elapsed() >= PAUSE;
        *self.failed.lock() = is_silent.then(Instant::now);
        answer
    }

    /// A page of the directory `dir`, or of the keys that begin so.
    pub fn page(&self, dir: &str, prefix: &str, token: Option<String>) -> Result<Page> {
        let asked = Instant::now();
        let page = self.ask(|bucket| bucket.page(prefix, true, token.clone(), PAGE_KEYS))?;
        let mut known = self.known.lock();
        known.note(dir, &page, asked);
        if prefix.is_empty() || prefix.ends_with('/') {
            known.note_page(prefix, token, &page, asked);
        }
        Ok(page)
    }
}

impl Content {
    /// That of `object`, which `line` leads to.
    pub fn new(line: &Arc<Line>, object: &ObjectInfo, reads: &Arc<ObjectsRead>) -> Content {
        let (key, etag) = (Mutex::new(object.key.clone()), object.etag.clone());
        let state = Arc::new(State { line: line.clone(), key, etag });
        Content { read: reads.open(object.size, state.clone()), state }
    }

    /// Has all of it fetched, if there is memory for that.
    pub fn want(&self) -> bool {
        self.read.want()
    }

    /// Fills `out` from `offset` on; the object's key is `key` now.
    pub fn read(&self, key: &str, offset: u64, out: &mut [u8]) -> Result<()> {
        {
            let mut known = self.state.key.lock();
            if *known != key {
                key.clone_into(&mut known);
            }
        }
        self.read.read(offset, out)
    }
}

impl Ranges for State {
    fn fetch(&self, range: Range<u64>, ahead: bool) -> Result<Bytes> {
        let (key, etag, asked) = (self.key.lock().clone(), self.etag.clone(), Instant::now());
        // Whoever waits for what could not be fetched ahead is told so at once, and does not wait once more.
        let bytes = self.line.ask(|bucket| match ahead {
            true => bucket.read_ahead(&key, etag, range),
            false => bucket.read(&key, etag, range),
        })?;
        self.line.known.lock().confirm(&key, &self.etag, asked);
        Ok(bytes)
    }
}
