//! The life of a zone or a volume, compared with a plain directory (I22, I23 and I27).
//!
//! A seed chooses the zone's mode, the file work, and the order of the events: faults, and what an operator does. Three
//! daemons with tiny memtables, segments and batches go through them. After each step, every member must have the
//! oracle's bytes, or give an error that its `status` explains. After a fault, the zone must recover by itself.
//!
//! | File | Job |
//! |---|---|
//! | `plan.rs` | Which events a seed has |
//! | `events.rs` | The steps of each event |
//! | `work.rs` | The file operations |
//! | `zone.rs` | Takes a step in the zone and in the oracle, and checks it |
//! | `checks.rs` | What a member may show under each fault |
//! | `oracle.rs` | The plain directory, and the comparison with it |
//! | `members.rs` | The daemons, their disks and their network |
//! | `bucket.rs` | The zone's own store on MinIO, and the faults of its network |
//! | `damage.rs` | Finds content in a member's files, and flips a byte |
//! | `backups.rs` | Mounts each listed backup, and compares it with the oracle's states |
//! | `volume/` | The life of a plain volume on MinIO, with events of its own |
//! | `real_tree.rs` | The same life with 100,000 real files and the default sizes |

mod backups;
mod bucket;
mod checks;
mod damage;
mod events;
mod members;
mod oracle;
mod plan;
mod real_tree;
mod volume;
mod work;
mod zone;

use std::time::{Duration, Instant};

use nexus_harness::case::{self, Case, Invariant, Tally};
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;

use crate::Amount;
use crate::clouds::emulator::Cloud;
use members::Mode;
use plan::{Kind, Length, Plan};
use zone::Zone;

/// Three consecutive short runs have every mode and every event.
const SHORT_RUNS: u64 = 3;
/// The number of long runs of each kind with `--full`.
const LONG_RUNS: u64 = 6;

/// The cases of this suite.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = Vec::new();
    for seed in (lab.seed..).take(SHORT_RUNS as usize) {
        cases.push(seeded(seed, Length::Short, Kind::WithoutStore).proves(Invariant(22)).proves(Invariant(23)));
    }
    cases.push(seeded(lab.seed, Length::Short, Kind::WithStore));
    for kind in [Kind::WithoutStore, Kind::WithStore] {
        cases.extend((lab.seed..).take(LONG_RUNS as usize).map(|seed| seeded(seed, Length::Long, kind).long()));
    }
    cases.push(volume::seeded(lab.seed, Length::Short));
    cases.extend((lab.seed..).take(LONG_RUNS as usize).map(|seed| volume::seeded(seed, Length::Long).long()));
    let real_tree =
        Case::new("a real tree is shared, loses a member, and is restored", real_tree::run).slow().long().alone();
    cases.push(real_tree);
    cases
}

/// Runs the cases that `filter` selects. With an `amount`, it makes long runs with consecutive seeds instead, in
/// zones that have a store if `--store` is given, or in volumes if the filter is `volume`.
pub fn run(lab: &Lab, amount: Amount, filter: &[String]) -> Tally {
    if amount.seeds.is_none() && amount.minutes.is_none() {
        return case::run(lab, &cases(lab), filter);
    }
    let kind = if lab.store { Kind::WithStore } else { Kind::WithoutStore };
    let start = Instant::now();
    let duration = amount.minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(60 * minutes));
    let mut tally = Tally::default();
    for seed in lab.seed..lab.seed.saturating_add(amount.seeds.unwrap_or(u64::MAX)) {
        if start.elapsed() >= duration || tally.skipped > 0 {
            break;
        }
        let next =
            if filter == ["volume"] { volume::seeded(seed, Length::Long) } else { seeded(seed, Length::Long, kind) };
        let result = case::run(lab, &[next], &[]);
        tally.passed += result.passed;
        tally.failed += result.failed;
        tally.skipped += result.skipped;
    }
    tally
}

fn seeded(seed: u64, length: Length, kind: Kind) -> Case {
    let title = match kind {
        Kind::WithoutStore => format!("{length} seed={seed}"),
        Kind::WithStore => format!("{length} on MinIO seed={seed}"),
    };
    let name = format!("{title} in a zone that is {}", Mode::of_seed(seed));
    let repeat = format!("nexus-suite lifecycle --seed {seed} '{title} '");
    let case = Case::new(name, move |lab| live(lab, &Plan::new(seed, length, kind)?).during(&repeat)).heavy();
    if kind == Kind::WithStore { case.requires(|lab| Cloud::Minio.needs_server(lab)) } else { case }
}

fn live(lab: &Lab, plan: &Plan) -> Check {
    println!("    {plan:?}");
    Zone::live(lab, plan.setup, |zone| events::play(zone, plan))
}
