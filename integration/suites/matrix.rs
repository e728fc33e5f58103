//! Which suites run in which configurations, and which part of that runs without `--full`.

use nexus_harness::case::{Case, Tier};
use nexus_harness::lab::Lab;
use nexus_harness::transport::Transport;

use crate::Suite;
use Variant::{
    Branch, Delegated, Disturbed, FurtherMount, Plain, Remote, Servers, Snapshots, Store, Via, View, Writeback, Zone,
    ZoneAsync, ZoneClose, ZoneEventual, ZoneOffline, ZoneSpread, ZoneStore, ZoneStoreAsync,
};

/// A configuration of the file system under test.
#[derive(Clone, Copy)]
enum Variant {
    /// A local volume, with the transport that the daemon chooses.
    Plain,
    /// A local volume with this transport.
    Via(Transport),
    /// Content in an S3 server, behind a tiny cache.
    Store,
    /// A zone of three daemons.
    Zone,
    /// A zone with write delegation.
    ZoneAsync,
    /// A zone whose members commit a file when it is closed.
    ZoneClose,
    /// An eventual zone.
    ZoneEventual,
    /// An offline member of an eventual zone, which merges at the end.
    ZoneOffline,
    /// A zone whose members receive the calls in turn.
    ZoneSpread,
    /// A zone with a store, tiny sizes and tiny caches.
    ZoneStore,
    /// A zone with a store and write delegation.
    ZoneStoreAsync,
    /// A further mount of a volume that has three.
    FurtherMount,
    /// A branch.
    Branch,
    /// A local volume whose snapshots are taken and removed continuously.
    Snapshots,
    /// The view of a user who has all rights.
    View,
    /// The remote mount of an admin who has all rights.
    Remote,
    /// The same of a branch, with a delegation and a disk cache.
    Delegated,
    /// The same, while the delegation is recalled and the connection is cut at random.
    Disturbed,
    /// A local volume with this transport and Linux's writeback cache.
    Writeback(Transport),
    /// The services use PostgreSQL and Valkey.
    Servers,
}

const DEVICE: Variant = Via(Transport::Device);
const RING: Variant = Via(Transport::Ring);
const FUSER: Variant = Via(Transport::Fuser);
const ALL: usize = usize::MAX;

/// Each suite's variants, with the number of leading cases that run without `--full`.
const MATRIX: &[(Suite, &[(Variant, usize)])] = &[
    // The second case tests a read-only mount, which Linux enforces whatever is below it.
    (Suite::Pjdfstest, &[(DEVICE, ALL), (RING, 1), (FUSER, 0), (Store, 1), (Zone, 0), (ZoneAsync, 0)]),
    // Six profiles make one seed.
    (Suite::Fsx, &[(DEVICE, 6), (RING, 2), (FUSER, 1), (Store, 0), (Zone, 0), (ZoneAsync, 0)]),
    (Suite::Model, &[(DEVICE, 0), (RING, 0), (FUSER, 0), (Store, 0), (Zone, 0), (ZoneAsync, 0), (ZoneSpread, 0)]),
    (Suite::Model, &[(Plain, ALL)]),
    (Suite::Fsx, &[(ZoneStore, 0), (ZoneStoreAsync, 0)]),
    (Suite::Model, &[(ZoneStore, 0), (ZoneStoreAsync, 0)]),
    (Suite::Pjdfstest, &[(ZoneEventual, 0), (ZoneOffline, 0)]),
    (Suite::Fsx, &[(ZoneEventual, 0), (ZoneOffline, 1)]),
    (Suite::Pjdfstest, &[(ZoneClose, 0)]),
    (Suite::Fsx, &[(ZoneClose, 0)]),
    (Suite::Model, &[(ZoneClose, 0)]),
    (Suite::Pjdfstest, &[(FurtherMount, 0)]),
    (Suite::Fsx, &[(FurtherMount, 0)]),
    (Suite::Model, &[(FurtherMount, 0)]),
    (Suite::Pjdfstest, &[(Branch, 1), (Snapshots, 0)]),
    (Suite::Fsx, &[(Branch, 1), (Snapshots, 1)]),
    (Suite::Model, &[(Branch, ALL), (Snapshots, 0)]),
    (Suite::Pjdfstest, &[(View, 1)]),
    (Suite::Fsx, &[(View, 1)]),
    (Suite::Model, &[(View, 0)]),
    (Suite::Pjdfstest, &[(Remote, 0)]),
    (Suite::Fsx, &[(Remote, 1)]),
    (Suite::Model, &[(Remote, ALL)]),
    (Suite::Pjdfstest, &[(Delegated, 0), (Disturbed, 0)]),
    (Suite::Fsx, &[(Delegated, 0), (Disturbed, 1)]),
    (Suite::Model, &[(Delegated, 0), (Disturbed, ALL)]),
    (
        Suite::Pjdfstest,
        &[(Writeback(Transport::Device), 0), (Writeback(Transport::Ring), 0), (Writeback(Transport::Fuser), 0)],
    ),
    (
        Suite::Fsx,
        &[(Writeback(Transport::Device), 1), (Writeback(Transport::Ring), 0), (Writeback(Transport::Fuser), 0)],
    ),
    (Suite::Storm, &[(Plain, ALL), (DEVICE, 0), (RING, 0), (FUSER, 0)]),
    // The nine zone cases, and the three of the first seed.
    (Suite::Crash, &[(Plain, 12)]),
    (Suite::History, &[(Plain, 1)]),
    (Suite::Lifecycle, &[(Plain, ALL)]),
    (Suite::Upgrade, &[(Plain, 0)]),
    (Suite::Guest, &[(Plain, 0)]),
    (Suite::Agents, &[(Plain, 0)]),
    (Suite::Zones, &[(Plain, ALL)]),
    (Suite::Store, &[(Plain, ALL)]),
    (Suite::Network, &[(Plain, ALL)]),
    (Suite::Clouds, &[(Plain, ALL)]),
    (Suite::Attach, &[(Plain, ALL)]),
    (Suite::Mounts, &[(Plain, ALL)]),
    (Suite::Snapshots, &[(Plain, ALL)]),
    (Suite::Run, &[(Plain, ALL)]),
    (Suite::Everyday, &[(Plain, ALL)]),
    (Suite::Services, &[(Plain, ALL), (Servers, 0)]),
    (Suite::Automation, &[(Plain, ALL), (Servers, 0)]),
    (Suite::Remote, &[(Plain, ALL)]),
    (Suite::Production, &[(Plain, ALL)]),
    (Suite::Python, &[(Plain, ALL)]),
    (Suite::Kubernetes, &[(Plain, ALL)]),
    (Suite::Programs, &[(Plain, ALL)]),
    (Suite::Limits, &[(Plain, ALL)]),
];

/// How long the suites that run for a fixed time take without `--full`.
const SHORT_SECONDS: u64 = 15;
/// In a branch and on a remote mount, they take that time divided by this.
const BRIEF_TIME_DIVISOR: u64 = 3;

/// One case in one configuration.
pub struct Entry {
    /// `SUITE[::VARIANT][::TAG...]::CASE`. The nextest configuration schedules tests by these parts.
    pub name: String,
    /// The case.
    pub case: Case,
    /// The settings to run it with.
    pub lab: Lab,
    /// The first run that includes it.
    pub tier: Tier,
}

/// Lists the whole matrix. `base` holds the paths and the seed, and `full` selects the long durations.
pub fn entries(base: &Lab, full: bool) -> Vec<Entry> {
    let base = Lab { seconds: base.seconds.or((!full).then_some(SHORT_SECONDS)), brief: !full, ..base.clone() };
    let mut entries = Vec::new();
    for (suite, variants) in MATRIX {
        for (variant, by_default) in *variants {
            let (label, lab) = variant.apply(base.clone());
            for (index, case) in suite.cases(&lab).into_iter().enumerate() {
                let case = case.heavy_if(lab.zone);
                let name = format!("{suite}{label}::{}", case.tagged_name());
                let tier = if index < *by_default { case.tier() } else { Tier::Full };
                entries.push(Entry { name, case, lab: lab.clone(), tier });
            }
        }
    }
    entries
}

impl Variant {
    /// Returns the variant's part of a test name, and `lab` with its settings.
    fn apply(self, lab: Lab) -> (String, Lab) {
        let brief = lab.seconds.map(|seconds| seconds / BRIEF_TIME_DIVISOR);
        match self {
            Plain => (String::new(), lab),
            Via(transport) => (format!("::{transport}"), Lab { transport: Some(transport), ..lab }),
            Store => ("::store".to_owned(), Lab { store: true, ..lab }),
            Zone => ("::zone".to_owned(), Lab { zone: true, ..lab }),
            ZoneAsync => ("::zone_async".to_owned(), Lab { zone: true, zone_async: true, ..lab }),
            ZoneClose => ("::zone_close".to_owned(), Lab { zone: true, zone_close: true, ..lab }),
            ZoneEventual => ("::zone_eventual".to_owned(), Lab { zone: true, zone_eventual: true, ..lab }),
            ZoneOffline => {
                ("::zone_offline".to_owned(), Lab { zone: true, zone_eventual: true, zone_offline: true, ..lab })
            }
            ZoneSpread => ("::zone_spread".to_owned(), Lab { zone: true, zone_spread: true, ..lab }),
            ZoneStore => ("::zone_store".to_owned(), Lab { zone: true, store: true, ..lab }),
            ZoneStoreAsync => {
                ("::zone_store_async".to_owned(), Lab { zone: true, zone_async: true, store: true, ..lab })
            }
            FurtherMount => ("::further_mount".to_owned(), Lab { further_mount: true, ..lab }),
            Branch => ("::branch".to_owned(), Lab { branch: true, seconds: brief, ..lab }),
            Remote => ("::remote".to_owned(), Lab { remote: true, seconds: brief, ..lab }),
            Delegated => ("::delegated".to_owned(), Lab { remote: true, delegated: true, seconds: brief, ..lab }),
            Disturbed => (
                "::disturbed".to_owned(),
                Lab { remote: true, delegated: true, disturbed: true, seconds: brief, ..lab },
            ),
            Snapshots => ("::snapshots".to_owned(), Lab { snapshots: true, ..lab }),
            View => ("::view".to_owned(), Lab { view: true, ..lab }),
            Writeback(transport) => {
                (format!("::writeback_{transport}"), Lab { writeback: true, transport: Some(transport), ..lab })
            }
            Servers => ("::servers".to_owned(), Lab { servers: true, ..lab }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum;
    use nexus_harness::case::Invariant;

    use super::*;

    #[test]
    fn names_are_unique() {
        let mut seen = BTreeSet::new();
        for entry in entries(&Lab::default(), true) {
            assert!(seen.insert(entry.name.clone()), "{} is listed twice", entry.name);
        }
    }

    #[test]
    fn every_suite_but_the_long_ones_runs_by_default() {
        let entries = entries(&Lab::default(), false);
        for suite in Suite::value_variants() {
            let runs =
                entries.iter().any(|entry| entry.tier != Tier::Full && entry.name.starts_with(&format!("{suite}::")));
            assert_eq!(runs, !matches!(suite, Suite::Soak | Suite::Upgrade | Suite::Guest | Suite::Agents), "{suite}");
        }
    }

    /// The invariants that begin a row in the tables of a page.
    fn invariants_in(page: &str) -> BTreeSet<Invariant> {
        let rows = page.lines().filter_map(|line| line.strip_prefix("| I")?.split_once(" | "));
        rows.filter_map(|(number, _)| number.parse().ok()).map(Invariant).collect()
    }

    #[test]
    fn every_invariant_has_a_fault_case_that_runs_without_full() {
        let invariants = invariants_in(include_str!("../../ARCHITECTURE.md"));
        assert!(!invariants.is_empty());
        let mut proven = BTreeSet::new();
        for entry in entries(&Lab { seed: 1, ..Lab::default() }, false) {
            for invariant in entry.case.invariants {
                assert!(invariants.contains(&invariant), "{}: ARCHITECTURE.md has no {invariant}", entry.name);
                if entry.tier != Tier::Full {
                    proven.insert(invariant);
                }
            }
        }
        let missing: Vec<_> = invariants.difference(&proven).collect();
        assert!(missing.is_empty(), "tag a case that runs without --full with `proves` for each of {missing:?}");
        let described = invariants_in(include_str!("../../docs/internals/testing.md"));
        assert_eq!(described, invariants, "testing.md must name the faults of each invariant");
    }
}
