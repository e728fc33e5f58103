//! [`SharedCache`]: a second level behind the caches of the process, in a cache store that is not trusted.
//!
//! A lookup first reads the *epoch* from the record store (`epoch.rs`), which gives a key that is valid for one state of the
//! users, tokens and tuples. An entry is named and encrypted with that key (`seal.rs`). So the cache store can return only
//! what a node has read from the very state that the database has now, and anything else is a miss.
//!
//! For example, node A stores bob's tuples at revision 7. B finds revision 7 too, derives the same key, and opens the entry.
//! A revocation makes revision 8 and thereby another key. Nothing is deleted: the old entry has a name that nobody asks for,
//! and does not decrypt under a new one. Restoring the database to revision 7 makes yet another key.

pub(crate) mod epoch;
mod seal;
mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::db::Db;
use crate::error::Result;
use crate::host::Host;
use crate::registry::Metric;
use epoch::Epoch;
use seal::{Refusal, Seal};
use store::BoundedStore;

/// The longest life of an entry.
const TTL_SEC: i64 = 300;
/// A larger value is not stored.
const MAX_VALUE_BYTES: usize = 1 << 20;

/// What an entry is about.
#[derive(Serialize)]
pub(crate) enum Key<'a> {
    /// Whom an API token stands for.
    Login { token: &'a str },
    /// The tuples that lead to a user, and thus the objects at which the user's rights begin.
    Relations { user: &'a str },
    /// The records that a check reads.
    Check { user: String, relation: &'a str, object: String },
    /// The records that a listing of objects reads.
    Objects { user: String, relation: &'a str, kind: &'a str },
}

/// Shares what one node has read from the record store with the others.
pub(crate) struct SharedCache {
    db: Arc<Db>,
    /// `None` unless both stores are servers.
    store: Option<BoundedStore>,
    hits: AtomicU64,
    misses: AtomicU64,
    rejected: AtomicU64,
}

/// The place of one entry in the current epoch.
pub(crate) struct Slot<'a> {
    cache: &'a SharedCache,
    store: &'a BoundedStore,
    epoch: Epoch,
    seal: Seal,
}

impl SharedCache {
    pub(crate) fn new(host: &dyn Host, db: Arc<Db>) -> SharedCache {
        let store = host.shares_cache().then(|| BoundedStore::new(host.cache()));
        SharedCache { db, store, hits: 0.into(), misses: 0.into(), rejected: 0.into() }
    }

    /// Returns `None` if the cache cannot be used now. The value for a slot must be read after this call.
    pub(crate) fn slot(&self, key: &Key<'_>) -> Option<Slot<'_>> {
        let store = self.store.as_ref()?;
        if store.is_backing_off() {
            return None;
        }
        match Epoch::current(&self.db) {
            Ok(epoch) => {
                let epoch = epoch?;
                Some(Slot { cache: self, store, seal: Seal::new(&epoch, key)?, epoch })
            }
            Err(error) => {
                store.back_off(&error);
                None
            }
        }
    }

    pub(crate) fn metrics(&self) -> [Metric; 3] {
        let counter = |name, help, count: &AtomicU64| Metric {
            name,
            help,
            is_counter: true,
            value: count.load(Ordering::Relaxed),
        };
        [
            counter("nexus_cache_store_hits_total", "Lookups that the cache store answered.", &self.hits),
            counter("nexus_cache_store_misses_total", "Lookups that found no valid entry.", &self.misses),
            counter("nexus_cache_store_rejected_total", "Entries that failed authentication.", &self.rejected),
        ]
    }
}

impl Slot<'_> {
    /// Returns the entry, if it is authentic and has not expired.
    pub(crate) fn get<T: DeserializeOwned>(&self) -> Option<T> {
        let found = self.fetch().and_then(|value| serde_json::from_slice(&value).ok());
        let count = if found.is_some() { &self.cache.hits } else { &self.cache.misses };
        count.fetch_add(1, Ordering::Relaxed);
        found
    }

    fn fetch(&self) -> Option<Vec<u8>> {
        let name = self.seal.name().to_owned();
        let sealed = self.store.call(move |store| store.get(name.as_bytes()))??;
        match self.seal.open(&sealed, self.cache.db.clock().now_sec()) {
            Ok(value) => Some(value),
            Err(Refusal::Expired) => None,
            Err(Refusal::NotAuthentic) => {
                let count = self.cache.rejected.fetch_add(1, Ordering::Relaxed) + 1;
                if count.is_power_of_two() {
                    tracing::warn!(
                        "ignored an altered entry of the cache store ({count} so far): check who can write to it"
                    );
                }
                None
            }
        }
    }

    /// Stores a value, which no node will use at or after `expires_sec`.
    pub(crate) fn put(self, value: &impl Serialize, expires_sec: Option<i64>) {
        let Ok(value) = serde_json::to_vec(value) else { return };
        if value.len() > MAX_VALUE_BYTES || self.store.is_backing_off() {
            return;
        }
        // A value takes several queries. After a change in between, it could combine two states into rights that neither had.
        if self.is_current() != Ok(true) {
            return;
        }
        let now_sec = self.cache.db.clock().now_sec();
        let expires_sec = expires_sec.unwrap_or(i64::MAX).min(now_sec.saturating_add(TTL_SEC));
        let Ok(ttl_sec) = u64::try_from(expires_sec.saturating_sub(now_sec)) else { return };
        let Some(sealed) = self.seal.close(&value, expires_sec) else { return };
        let name = self.seal.name().to_owned();
        self.store.call(move |store| store.set(name.as_bytes(), sealed.into(), Duration::from_secs(ttl_sec)));
    }

    fn is_current(&self) -> Result<bool> {
        Ok(Epoch::read(&mut self.cache.db.read()?)?.as_ref() == Some(&self.epoch))
    }
}
