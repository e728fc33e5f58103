//! [`Place`]: where a marked name was, so that its successor is found in a directory that has replaced its own.

use std::collections::HashMap;

use bytes::Bytes;
use nexus_kernel::machine;
use nexus_kernel::query::names::{first_name, has_git_layout};
use nexus_kernel::{Ino, MetaRead, Result};
use serde::{Deserialize, Serialize};

/// A deeper directory can only be part of a cycle, which damage has made.
const MAX_DEPTH: usize = 2048;

/// The path of a directory from the zone's root, which is empty.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Place(Bytes);

impl Place {
    fn join(&self, name: &[u8]) -> Place {
        Place([&self.0[..], b"/", name].concat().into())
    }

    /// Returns what has this path now.
    pub(super) fn resolve(&self, state: &dyn MetaRead) -> Result<Option<Ino>> {
        let Some(info) = state.zone_info()? else { return Ok(None) };
        let mut dir = Ino::ROOT;
        for name in self.0.split(|byte| *byte == b'/').skip(1) {
            let Some((_, entry)) = machine::find_dentry(state, info.hash_seed, dir, name)? else { return Ok(None) };
            dir = entry.ino;
        }
        Ok(Some(dir))
    }
}

/// The places of the directories that one event concerns.
#[derive(Default)]
pub(super) struct Places(HashMap<Ino, Option<Place>>);

impl Places {
    /// Returns `None` in a git directory, whose files the merge and git's own locks protect.
    pub(super) fn outside_git(&mut self, state: &dyn MetaRead, mut dir: Ino) -> Result<Option<Place>> {
        let mut passed = Vec::new();
        // Walks up to a directory whose place is known. The root and a git directory end the walk: they are added to
        // the map, where the next round finds them.
        let mut place = loop {
            if let Some(known) = self.0.get(&dir) {
                break known.clone();
            }
            let top = match first_name(state, dir)? {
                _ if has_git_layout(state, dir)? => None,
                Some(own) if *own.name == *b".git" => None,
                Some(own) if passed.len() < MAX_DEPTH => {
                    passed.push((dir, own.name));
                    dir = own.parent;
                    continue;
                }
                _ => Some(Place::default()),
            };
            self.0.insert(dir, top);
        };
        for (dir, name) in passed.into_iter().rev() {
            place = place.map(|parent| parent.join(&name));
            self.0.insert(dir, place.clone());
        }
        Ok(place)
    }
}
