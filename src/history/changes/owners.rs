//! [`ClientOwners`]: gives the files that remote clients have created in a branch the owners of the project.
//!
//! A client's ids mean nothing on the server. They stay in the branch, where its programs expect to own what they have
//! made. Diff, merge and the merge base see the owner of the file that had the name before, or else of the directory.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use nexus_kernel::model::mode::S_ISVTX;
use nexus_kernel::model::{Inode, Name};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::names_of;
use nexus_kernel::{Ino, Result, Zone};
use parking_lot::Mutex;

use crate::clients::ids::Owner;

const MAX_CACHED: usize = 1 << 16;

pub(crate) struct ClientOwners {
    clients: BTreeSet<Owner>,
    /// The snapshot that the branch started from.
    start: Arc<dyn Zone>,
    first_new_ino: Ino,
    /// The results of [`ClientOwners::inherited`].
    cache: Mutex<HashMap<Ino, Option<Owner>>>,
}

impl ClientOwners {
    pub(super) fn new(clients: BTreeSet<Owner>, start: Arc<dyn Zone>, first_new_ino: Ino) -> ClientOwners {
        ClientOwners { clients, start, first_new_ino, cache: Mutex::default() }
    }

    /// Returns an inode of `branch` as the project gets it.
    pub(super) fn translate(&self, branch: &dyn Zone, ino: Ino, mut inode: Inode) -> Result<Inode> {
        // A program must not get to run as somebody else.
        if self.is_of_client(ino, &inode)
            && (inode.is_dir() || !inode.has_privileges())
            && let Some(owner) = self.inherited(branch, ino)?
        {
            inode.uid = owner.uid;
            if self.clients.iter().any(|client| client.gid == inode.gid) {
                inode.gid = owner.gid;
            }
        }
        Ok(inode)
    }

    fn is_of_client(&self, ino: Ino, inode: &Inode) -> bool {
        ino >= self.first_new_ino && self.clients.iter().any(|client| client.uid == inode.uid)
    }

    fn inherited(&self, branch: &dyn Zone, mut ino: Ino) -> Result<Option<Owner>> {
        let mut passed = BTreeSet::new();
        let owner = loop {
            if let Some(known) = self.cache.lock().get(&ino) {
                break *known;
            }
            // Damage, or a rename during the walk, can make a cycle.
            if !passed.insert(ino) {
                break None;
            }
            let Some(name) = read(branch, |state| names_of(state, ino))?.into_iter().next() else { break None };
            if name.parent < self.first_new_ino
                && let Some((_, entry)) = self.start.lookup(name.parent, Name::new(&name.name)?)?
                && let Some(Inode { uid, gid, .. }) = self.start.inode(entry.ino)?
            {
                break Some(Owner { uid, gid });
            }
            match branch.inode(name.parent)? {
                Some(dir) if self.is_of_client(name.parent, &dir) => ino = name.parent,
                // In a directory such as /tmp, each file is meant to belong to its creator.
                Some(Inode { uid, gid, mode, .. }) if mode & S_ISVTX == 0 => break Some(Owner { uid, gid }),
                _ => break None,
            }
        };
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.extend(passed.into_iter().map(|ino| (ino, owner)));
        Ok(owner)
    }
}
