//! Counts the objects that each key of an encrypted store is needed for, so that a key can be retired safely.

use std::collections::BTreeMap;

use nexus_errors::error;
use nexus_kernel::ports::object_store::KeyId;
use nexus_kernel::{Error as KernelError, block_on};

use super::source::decrypted;
use crate::config::StoreLocation;
use crate::error::{Error, Result};
use crate::volume::backup::client::list_objects;
use crate::volume::backup::preload::in_parallel;
use crate::volume::stores::cloud;

/// What a key is to its store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyRole {
    /// The first key, which encrypts new objects.
    Current,
    /// The last key, which encrypts the names of all objects.
    Names,
    /// A key in between, which only decrypts.
    Earlier,
    /// A key that the source lacks.
    Missing,
}

/// One key of a store.
#[derive(Clone, Copy, Debug)]
pub struct KeyUsage {
    /// Its public id.
    pub id: KeyId,
    /// The last key is [`KeyRole::Names`] even if it is also the first.
    pub role: KeyRole,
    /// The objects that are encrypted with it: content and backups, and garbage that is not deleted yet.
    pub objects: u64,
}

/// Reads the end of every object in a store. Returns the source's keys in their order, and then those that it lacks.
pub fn key_usage(location: &StoreLocation) -> Result<Vec<KeyUsage>> {
    let scratch = std::env::temp_dir();
    let location = &location.clone().with_key_fingerprint()?;
    let failed = |error| cloud::failed_at(&scratch, location, error);
    let refused = |why| Error::refused(format!("store {}", location.url), why);
    let store = cloud::store_to_read(&scratch, location)?;
    let objects = decrypted(&store, location, &scratch)?;
    let ids = Vec::from_iter(list_objects(&*objects).map_err(failed)?.into_keys());
    // No key would be needed in a store whose URL is mistyped.
    if ids.is_empty() && store.owner().map_err(failed)?.is_none() {
        return Err(refused(error!(NotFound, "no volume or zone has its content there")));
    }
    let mut counts = BTreeMap::<KeyId, u64>::new();
    for key in in_parallel(&ids, |id| block_on(objects.key_of(*id))) {
        match key {
            Ok(Some(key)) => *counts.entry(key).or_default() += 1,
            Ok(None) => return Err(refused(error!(InvalidInput, "it is not encrypted"))),
            Err(KernelError::NotFound) => {}
            Err(error) => return Err(refused(error!(Io, "cannot tell which key each object needs: {error}"))),
        }
    }
    let ring = objects.key_ids();
    let mut usage = Vec::new();
    for &id in &ring {
        let role = match Some(&id) {
            key if key == ring.last() => KeyRole::Names,
            key if key == ring.first() => KeyRole::Current,
            _ => KeyRole::Earlier,
        };
        usage.push(KeyUsage { id, role, objects: counts.get(&id).copied().unwrap_or(0) });
    }
    counts.retain(|id, _| !ring.contains(id));
    usage.extend(counts.into_iter().map(|(id, objects)| KeyUsage { id, role: KeyRole::Missing, objects }));
    Ok(usage)
}
