//! [`Oracle`]: the record of what the programs did and which faults were in force, and what the manual promises of that.
//!
//! It never looks at a member. Whatever a member shows, the oracle says whether the promises allow it.

pub(crate) mod lines;
pub(crate) mod timeline;
pub(crate) mod versions;

use std::collections::BTreeMap;
use std::time::Duration;

use self::lines::Lines;
use self::timeline::Timeline;
use self::versions::Versions;
use crate::cluster::Topology;
use crate::cluster::files::Tree;

pub(crate) struct Oracle {
    pub timeline: Timeline,
    /// The files that only one member changes.
    pub versions: Versions,
    /// The files that all members add lines to.
    pub lines: Lines,
    pub snapshots: BTreeMap<String, Snapshot>,
    pub written_bytes: u64,
    /// The objects that scrubs were asked to read, each counted once for every scrub.
    pub scrubbed_objects: u64,
    /// When the last scrub began that found nothing, and after which `status` was healthy.
    pub last_clean_scrub: Option<Duration>,
    serial: u64,
}

/// A snapshot of a member's own directory.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub member: usize,
    pub taken: Duration,
    pub files: Tree,
    /// Whether its removal has begun.
    pub is_removed: bool,
}

/// One attempt of a program to change a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub member: usize,
    pub began: Duration,
    /// `None` while it runs, and for ever if its daemon has ended meanwhile.
    pub ended: Option<Duration>,
    pub has_succeeded: bool,
    pub syncs: bool,
}

impl Oracle {
    pub(crate) fn new(topology: Topology) -> Oracle {
        Oracle {
            timeline: Timeline::new(topology),
            versions: Versions::default(),
            lines: Lines::default(),
            snapshots: BTreeMap::new(),
            written_bytes: 0,
            scrubbed_objects: 0,
            last_clean_scrub: None,
            serial: 0,
        }
    }

    /// A number that no other call returns.
    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }
}

impl Attempt {
    pub(crate) fn begin(member: usize, syncs: bool) -> Attempt {
        Attempt { member, began: nexus_sim_os::now(), ended: None, has_succeeded: false, syncs }
    }

    pub(crate) fn end(&mut self, has_succeeded: bool) {
        self.ended = Some(nexus_sim_os::now());
        self.has_succeeded = has_succeeded;
    }

    /// Whether invariants I1 and I2 promise that it lasts. In a strong zone, a close waits for a quorum as an fsync does.
    pub(crate) fn is_acknowledged(&self, timeline: &Timeline) -> bool {
        let is_durable = self.syncs || timeline.topology == Topology::Strong;
        self.has_succeeded && (is_durable || timeline.first_power_loss(self.member, self.began).is_none())
    }

    /// When it returned or its daemon ended, unless it is still running.
    fn last_moment(&self, timeline: &Timeline) -> Duration {
        self.ended.or(timeline.first_end_of_daemon(self.member, self.began)).unwrap_or(Duration::MAX)
    }
}
