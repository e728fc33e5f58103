//! The life of a zone, compared with a plain directory (I22 and I23).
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
//! | `damage.rs` | Finds content in a member's files, and flips a byte |
//! | `real_tree.rs` | The same life with 100,000 real files and the default sizes |

mod checks;
mod damage;
mod events;
mod members;
mod oracle;
mod plan;
mod real_tree;
mod work;
mod zone;

use std::time::{Duration, Instant};

use nexus_harness::case::{self, Case, Tally};
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;

use crate::Amount;
use members::Mode;
use plan::{Length, Plan};
use zone::Zone;

/// Three consecutive short runs have every mode and every event.
const SHORT_RUNS: u64 = 3;
/// The number of long runs with `--full`.
const LONG_RUNS: u64 = 6;

/// The cases of this suite.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let short = (lab.seed..).take(SHORT_RUNS as usize).map(|seed| seeded(seed, Length::Short));
    let long = (lab.seed..).take(LONG_RUNS as usize).map(|seed| seeded(seed, Length::Long).long());
    let real_tree = Case::new("a real tree is shared, loses a member, and is restored", real_tree::run).long().alone();
    short.chain(long).chain([real_tree]).collect()
}

/// Runs the cases that `filter` selects. With an `amount`, it makes long runs with consecutive seeds instead.
pub fn run(lab: &Lab, amount: Amount, filter: &[String]) -> Tally {
    if amount.seeds.is_none() && amount.minutes.is_none() {
        return case::run(lab, &cases(lab), filter);
    }
    let start = Instant::now();
    let duration = amount.minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(60 * minutes));
    let mut tally = Tally::default();
    for seed in lab.seed..lab.seed.saturating_add(amount.seeds.unwrap_or(u64::MAX)) {
        if start.elapsed() >= duration || tally.skipped > 0 {
            break;
        }
        let result = case::run(lab, &[seeded(seed, Length::Long)], &[]);
        tally.passed += result.passed;
        tally.failed += result.failed;
        tally.skipped += result.skipped;
    }
    tally
}

fn seeded(seed: u64, length: Length) -> Case {
    let name = format!("{length} seed={seed} in a zone that is {}", Mode::of_seed(seed));
    let repeat = format!("nexus-suite lifecycle --seed {seed} '{length} seed={seed} '");
    Case::new(name, move |lab| live(lab, &Plan::new(seed, length)?).during(&repeat))
}

fn live(lab: &Lab, plan: &Plan) -> Check {
    println!("    {plan:?}");
    Zone::live(lab, plan.setup, |zone| events::play(zone, plan))
}
