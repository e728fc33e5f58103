//! Keeps the caches that can be downloaded again below a limit, which all projects share.
//!
//! A package manager copes with a missing cache, but not with a package that lacks some files. So the unit of removal is
//! a whole entry at the top of a cache, such as `~/.cache/pip`.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use super::store::{Record, Store, Stores};
use super::tree::{self, Measure};

pub(crate) const DEFAULT_LIMIT_BYTES: u64 = 10 << 30;
/// Caches that take longer than this to measure are measured only once in [`MEASURE_INTERVAL`].
const QUICK: Duration = Duration::from_millis(100);
const MEASURE_INTERVAL: Duration = Duration::from_secs(15 * 60);

struct Unit {
    path: PathBuf,
    measure: Measure,
}

fn units(store: &Store, record: &Record) -> Vec<Unit> {
    let lasting: Vec<_> = record.lasting.iter().map(|path| store.cache_dir.join(path)).collect();
    let mut units = Vec::new();
    for name in &record.downloads {
        for path in tree::children(&store.cache_dir.join(name)) {
            if !lasting.iter().any(|kept| kept.starts_with(&path) || path.starts_with(kept)) {
                units.push(Unit { measure: tree::measure(&path), path });
            }
        }
    }
    units
}

/// Without a record that can be read, nothing counts as a download.
pub(super) fn size_bytes(store: &Store) -> u64 {
    store.record().map_or(0, |record| units(store, &record).iter().map(|unit| unit.measure.size_bytes).sum())
}

/// Removes the least recently used downloads of a locked store that is not in use, until `wanted_bytes` are free.
/// Returns how many are.
pub(super) fn free(store: &Store, wanted_bytes: u64) -> io::Result<u64> {
    let mut record = store.record()?;
    let mut units = units(store, &record);
    units.sort_by_key(|unit| unit.measure.used_sec);
    // After an interruption, a unit is whole or gone.
    let trash = store.cache_dir.join("trash");
    tree::remove(&trash)?;
    let mut freed_bytes = 0;
    record.download_bytes = 0;
    for Unit { path, measure } in units {
        if freed_bytes >= wanted_bytes {
            record.download_bytes += measure.size_bytes;
            continue;
        }
        // A read-only directory cannot be moved.
        let is_moved = std::fs::rename(&path, &trash).is_ok();
        tree::remove(if is_moved { &trash } else { &path })?;
        freed_bytes += measure.size_bytes;
    }
    store.write_record(&record)?;
    Ok(freed_bytes)
}

/// Measures the store of a run that has ended, and frees what is over the limit. Returns the bytes freed.
pub(crate) fn trim(stores: &Stores, own: &Store, limit_bytes: u64) -> io::Result<u64> {
    if update_size(own)? == 0 {
        return Ok(0);
    }
    let mut all = stores.all();
    let total_bytes: u64 = all.iter().map(|store| store.record().map_or(0, |record| record.download_bytes)).sum();
    if total_bytes <= limit_bytes {
        return Ok(0);
    }
    // The user may have deleted some by hand since they were measured.
    let excess_bytes = all.iter().map(size_bytes).sum::<u64>().saturating_sub(limit_bytes);
    all.retain(|store| store.record().is_ok_and(|record| record.download_bytes > 0));
    all.sort_by_cached_key(|store| store.record().ok().map(|record| record.measured_at));
    let mut freed_bytes = 0;
    for store in all {
        let _lock = store.lock()?;
        if !store.is_in_use() {
            freed_bytes += free(&store, excess_bytes.saturating_sub(freed_bytes))?;
        }
    }
    Ok(freed_bytes)
}

fn update_size(store: &Store) -> io::Result<u64> {
    let last = store.record()?;
    let is_recent = last.measured_at.is_some_and(|at| at.elapsed().is_ok_and(|age| age < MEASURE_INTERVAL));
    if is_recent && last.measured_in > QUICK {
        return Ok(last.download_bytes);
    }
    let start = Instant::now();
    let download_bytes = size_bytes(store);
    let measured_in = start.elapsed();
    if download_bytes > 0 || last.download_bytes > 0 {
        let _lock = store.lock()?;
        let measured_at = Some(SystemTime::now());
        store.write_record(&Record { download_bytes, measured_at, measured_in, ..store.record()? })?;
    }
    Ok(download_bytes)
}
