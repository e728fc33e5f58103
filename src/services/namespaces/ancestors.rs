//! [`Ancestors`]: finds the directories that lead to a principal's files, which its view shows although it cannot read them.
//!
//! Rights begin only at a file with a tuple or an anchor. These *origins* are few, so the directories above them are
//! collected, and never the whole tree.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::journal_state;
use nexus_kernel::{Error as KernelError, FileId};
use parking_lot::Mutex;

use super::place::Place;
use super::policy::Policy;
use super::viewpoint::Viewpoint;
use crate::error::{Error, Result};
use crate::tree::FileKey;

/// A file, or a name in a directory.
type Origin = (FileKey, Option<Vec<u8>>);

pub(crate) struct Ancestors {
    origins: Vec<Origin>,
    found: Mutex<Option<Found>>,
}

struct Found {
    /// [`changes`] before the search.
    changes: Option<u64>,
    /// For each directory, the index of a readable origin below it.
    witnesses: HashMap<FileId, usize>,
}

impl Ancestors {
    pub(super) fn new(policy: &Policy) -> Ancestors {
        let granted = policy.relations.iter().flat_map(|relations| &relations.files).map(|key| (*key, None));
        let anchors = policy.scopes.iter().flat_map(HashMap::values).flatten();
        Ancestors {
            origins: granted.chain(anchors.map(|anchor| (anchor.dir, anchor.name.clone()))).collect(),
            found: Mutex::default(),
        }
    }

    /// Whether something readable is below `dir`.
    pub(super) fn contains(&self, view: &Viewpoint, dir: FileId) -> Result<bool> {
        let (changes, mut found) = (changes(view)?, self.found.lock());
        if let Some(found) = found.as_ref() {
            let witness = found.witnesses.get(&dir).and_then(|index| self.origins.get(*index));
            if changes.is_some() && found.changes == changes {
                return Ok(witness.is_some());
            }
            // Checking one origin spares the search for the directories that every path runs through.
            if witness.map(|origin| above(view, origin)).transpose()?.is_some_and(|dirs| dirs.contains(&dir)) {
                return Ok(true);
            }
        }
        let mut witnesses = HashMap::new();
        for (index, origin) in self.origins.iter().enumerate() {
            witnesses.extend(above(view, origin)?.into_iter().map(|dir| (dir, index)));
        }
        Ok(found.insert(Found { changes, witnesses }).witnesses.contains_key(&dir))
    }

    /// The places of all origins: the only ones whose rights can differ from what they inherit.
    pub(super) fn special_places(&self, view: &Viewpoint) -> Result<Vec<Arc<Place>>> {
        let all = self.origins.iter().map(|origin| places(view, origin)).collect::<Result<Vec<_>>>()?;
        Ok(all.into_iter().flatten().map(Arc::new).collect())
    }
}

/// A number that grows with every change of a name, in any zone. There is none while a zone is offline, nor with a
/// tracked directory, whose changes reach no journal.
fn changes(view: &Viewpoint) -> Result<Option<u64>> {
    let tree = view.tree();
    if tree.tracked().is_some() {
        return Ok(None);
    }
    let branch = tree.branch().map(|index| tree.zone(index)).transpose()?;
    let mut zones = tree.fs().router().zones().into_iter().map(|(_, zone)| zone).chain(branch);
    Ok(zones.try_fold(0u64, |sum, zone| {
        let next = read(&*zone, journal_state).map_or(0, |state| state.next);
        (!zone.is_offline()).then_some(sum.wrapping_add(next))
    }))
}

fn places(view: &Viewpoint, (key, name): &Origin) -> Result<Vec<Place>> {
    let of = |candidate| {
        let file = name.as_ref().map_or(Ok(candidate), |name| view.tree().child(candidate, name).map(|attr| attr.node));
        match file.and_then(|file| view.places(file, true)) {
            Err(Error::Volume(KernelError::NotFound | KernelError::Stale | KernelError::Remote)) => Ok(Vec::new()),
            places => places,
        }
    };
    Ok(view.tree().candidates(key).into_iter().map(of).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

/// The directories above an origin, if it is readable.
fn above(view: &Viewpoint, origin: &Origin) -> Result<Vec<FileId>> {
    let readable: Vec<_> = places(view, origin)?.into_iter().filter(|place| place.standing.rights.read).collect();
    Ok(readable.iter().flat_map(|place| place.upward().skip(1)).map(|place| place.id).collect())
}
