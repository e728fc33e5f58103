//! Carries tuples over to the inodes that a merge, restore or undo puts in the place of others.

use std::collections::{BTreeSet, HashMap};

use nexus_errors::CodedResult;
use nexus_kernel::{FileId, Ino, ZoneIndex};
use nexus_rebac::Tuple;

use super::{Rebac, restored, tuples};
use crate::error::Result;
use crate::grant_keeper::{GrantKeeper, Replacement};
use crate::tree::FileKey;

impl GrantKeeper for Rebac {
    fn copy_grants(&self, zone: ZoneIndex, replacements: &[Replacement]) -> CodedResult<Vec<Ino>> {
        if !self.tree.has_records() {
            return Ok(Vec::new());
        }
        copy(self, zone, replacements).map_err(Into::into)
    }

    fn restore_grants(&self, zone: ZoneIndex, restored: &[Replacement]) -> CodedResult<()> {
        if !self.tree.has_records() {
            return Ok(());
        }
        restored::restore(self, zone, restored).map_err(Into::into)
    }

    fn remove_grants(&self, zone: ZoneIndex, inodes: &[Ino]) -> CodedResult<()> {
        let remove = |root: FileKey| {
            let keys: Vec<_> = inodes.iter().map(|ino| FileKey { ino: ino.0, ..root }).collect();
            self.revision.change(|sql| tuples::remove_files(sql, &keys))
        };
        self.tree.key(FileId::new(zone, Ino::ROOT)).and_then(remove).map_err(Into::into)
    }
}

fn copy(rebac: &Rebac, zone: ZoneIndex, replacements: &[Replacement]) -> Result<Vec<Ino>> {
    let root = rebac.tree.key(FileId::new(zone, Ino::ROOT))?;
    let key = |ino: Ino| FileKey { ino: ino.0, ..root };
    let successors: HashMap<_, _> = replacements.iter().map(|one| (key(one.old), key(one.new))).collect();
    let old: Vec<_> = successors.keys().copied().collect();
    let new: Vec<_> = successors.values().copied().collect();
    // Few files have tuples of their own, and a new revision empties every cache of rights.
    if tuples::on_files(&mut rebac.db.read()?, &[&old[..], &new].concat())?.is_empty() {
        return Ok(Vec::new());
    }
    rebac.revision.change(|sql| {
        // An earlier attempt may have left tuples there that have been revoked since.
        tuples::remove_files(sql, &new)?;
        let mut granted = BTreeSet::new();
        for tuple in tuples::on_files(sql, &old)? {
            if let Some((old, new)) = tuples::file_key(&tuple.object).and_then(|old| successors.get_key_value(&old)) {
                granted.insert(Ino(old.ino));
                // One by one, since two files that become hard links of each other can have the same tuple.
                tuples::put(sql, &[Tuple { object: tuples::file_object(new), ..tuple }])?;
            }
        }
        Ok(Vec::from_iter(granted))
    })
}
