//! [`Claims`]: lets long operations on the same directory take turns, while those on different ones run together.
//!
//! A merge, restore or undo holds a claim from its first read to its last command, in place of the catalog's lock. A claim
//! keeps out other such operations, and the removal of the snapshots and branches that it uses. It delays neither file
//! operations nor new snapshots and branches. Take it before the catalog's lock, never under it.

use std::path::PathBuf;
use std::thread::{self, ThreadId};
use std::time::Duration;

use nexus_kernel::Result;
use nexus_kernel::model::BranchParent;
use nexus_kernel::util::progress::{self, Progress};
use parking_lot::{Condvar, Mutex};

/// How often a waiting operation checks whether it has been cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What an operation works on.
#[derive(Clone)]
pub enum Area {
    /// A directory of a zone or branch, by its path there. A rename can hide an overlap, which the preconditions of a
    /// patch then catch.
    Directory(BranchParent, PathBuf),
    /// All zones and branches.
    Everything,
}

impl Area {
    /// A whole zone or branch.
    pub(crate) fn whole(timeline: BranchParent) -> Area {
        Area::Directory(timeline, PathBuf::new())
    }

    fn overlaps(&self, other: &Area) -> bool {
        match (self, other) {
            (Area::Directory(timeline, path), Area::Directory(other_timeline, other_path)) => {
                timeline == other_timeline && (path.starts_with(other_path) || other_path.starts_with(path))
            }
            _ => true,
        }
    }
}

struct Held {
    number: u64,
    owner: ThreadId,
    areas: Vec<Area>,
}

/// The claims of one volume.
#[derive(Default)]
pub struct Claims {
    held: Mutex<Vec<Held>>,
    released: Condvar,
}

/// Holds areas until it is dropped.
pub struct Claim<'a> {
    claims: &'a Claims,
    number: u64,
}

impl Claims {
    /// Waits until no other thread holds any part of `areas`. Fails only if this thread's operation is cancelled first.
    pub(crate) fn claim(&self, areas: Vec<Area>) -> Result<Claim<'_>> {
        let owner = thread::current().id();
        let is_in_the_way = |other: &Held| {
            other.owner != owner && other.areas.iter().any(|held| areas.iter().any(|area| area.overlaps(held)))
        };
        let mut held = self.held.lock();
        while held.iter().any(is_in_the_way) {
            progress::report(Progress::Waiting);
            self.released.wait_for(&mut held, POLL_INTERVAL);
            progress::check()?;
        }
        let number = held.last().map_or(0, |last| last.number + 1);
        held.push(Held { number, owner, areas });
        Ok(Claim { claims: self, number })
    }

    /// Returns whether no operation is in progress.
    pub fn is_empty(&self) -> bool {
        self.held.lock().is_empty()
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims.held.lock().retain(|held| held.number != self.number);
        self.claims.released.notify_all();
    }
}
