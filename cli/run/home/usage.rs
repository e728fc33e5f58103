//! Lists and removes what presets keep for projects: `nexus-fuse preset du` and `clean`.

use std::io;
use std::path::Path;

use nexus_control::RawPath;
use nexus_errors::{CodedResult, Context, error};
use serde::Serialize;

use super::store::{LOCK, Store, Stores};
use super::{downloads, tree};
use crate::machine::Machine;

/// What is kept for one project.
#[derive(Serialize)]
pub struct Usage {
    /// Release 0.2.0 did not record it.
    pub project: Option<RawPath>,
    pub folder: RawPath,
    pub cache_folder: RawPath,
    /// What stays until the user removes it.
    pub kept_bytes: u64,
    pub download_bytes: u64,
}

#[derive(Clone, Copy)]
pub enum Removal {
    Downloads,
    Everything,
}

pub fn list() -> CodedResult<Vec<Usage>> {
    let mut all = Vec::new();
    for store in Stores::of_user(&Machine::of_process())?.all() {
        let total_bytes = total_bytes(&store);
        if total_bytes == 0 {
            continue;
        }
        let download_bytes = downloads::size_bytes(&store);
        all.push(Usage {
            project: store.record().ok().and_then(|record| record.project),
            folder: RawPath(store.dir),
            cache_folder: RawPath(store.cache_dir),
            kept_bytes: total_bytes.saturating_sub(download_bytes),
            download_bytes,
        });
    }
    all.sort_by_key(|usage| std::cmp::Reverse(usage.kept_bytes + usage.download_bytes));
    Ok(all)
}

fn total_bytes(store: &Store) -> u64 {
    let mut parts = tree::children(&store.dir);
    // The home directories of open runs are mostly links to the other parts.
    parts.retain(|part| *part != store.runs() || !store.is_in_use());
    parts.iter().chain([&store.cache_dir]).map(|part| tree::measure(part).size_bytes).sum()
}

/// Returns the bytes freed. `typed` is a project, which need not exist any more, or one of its two folders.
pub fn clean(typed: &Path, removal: Removal) -> CodedResult<u64> {
    let machine = Machine::of_process();
    let stores = Stores::of_user(&machine)?;
    let path = machine.canonical_or_same(&machine.absolute(typed)?);
    let of_project = stores.of_project(&path).dir;
    let is_meant = |store: &Store| store.dir == of_project || store.dir == typed || store.cache_dir == typed;
    let Some(store) = stores.all().into_iter().find(is_meant) else {
        return Err(error!(NotFound, "nothing is kept for {}", path.display())
            .hint("`nexus-fuse preset du` lists the projects"));
    };
    let _lock = store.lock().with_context(|| format!("cannot lock {}", store.dir.display()))?;
    if store.is_in_use() {
        return Err(error!(InvalidState, "a run is open in {}", path.display()).hint("end it first"));
    }
    let freed = match removal {
        Removal::Downloads => downloads::free(&store, u64::MAX),
        Removal::Everything => remove_all(&store),
    };
    freed.with_context(|| format!("cannot remove what is kept for {}", path.display()))
}

fn remove_all(store: &Store) -> io::Result<u64> {
    let size_bytes = total_bytes(store);
    // The two folders stay, as the sign that a run may have left links in the project.
    for part in [tree::children(&store.dir), tree::children(&store.cache_dir)].concat() {
        // A run may be waiting for the lock.
        if !part.ends_with(LOCK) {
            tree::remove(&part)?;
        }
    }
    Ok(size_bytes)
}
