//! The life of a plain volume on MinIO. After each event, the volume must be healthy and equal to its oracle, and each
//! new backup is mounted. At the end, all listed backups are mounted again. Without `--full`, only some are mounted.

mod events;
mod life;

use clap::ValueEnum;
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;

use super::backups::Scope;
use super::plan::{Length, selected, shuffled};
use crate::clouds::emulator::Cloud;
use events::Event;
use life::Life;

/// Without `--full`, the newest backup and one in this many others are mounted.
const BRIEF_STRIDE: u64 = 3;

pub fn seeded(seed: u64, length: Length) -> Case {
    let title = format!("{length} volume seed={seed}");
    let repeat = format!("nexus-suite lifecycle --seed {seed} '{title} '");
    Case::new(format!("{title} on MinIO"), move |lab| live(lab, seed, length).during(&repeat))
        .requires(|lab| Cloud::Minio.needs_server(lab))
}

fn live(lab: &Lab, seed: u64, length: Length) -> Check {
    let rounds = if length == Length::Short { 1 } else { 2 };
    let events = selected(shuffled(Event::value_variants().repeat(rounds), &mut Random::new(seed)))?;
    // Backups outlast the run but not a wrong clock, or expire during it, or follow the default, which `gc` overrides.
    let keep_s = match seed % 3 {
        1 => Some(600),
        2 => Some(20),
        _ => None,
    };
    println!("    backups are kept for {keep_s:?} seconds: {events:?}");
    let mut life = Life::start(lab, Random::new(!seed), keep_s)?;
    life.backups.sample(lab.shorten(BRIEF_STRIDE, 1));
    let result = play(&mut life, &events);
    if result.is_err() {
        println!("    the end of the daemon's log: {}", life.machine.mount.log_tail());
    }
    result
}

fn play(life: &mut Life, events: &[Event]) -> Check {
    for (index, event) in events.iter().enumerate() {
        let title = format!("step {}, {event:?}", index + 1);
        println!("    {title}");
        let start = std::time::Instant::now();
        life.work().and_then(|()| event.happen(life)).during(&title)?;
        let acted = start.elapsed();
        life.check().during(format!("after {title}"))?;
        println!("        took {acted:.1?}, and the checks {:.1?}", start.elapsed() - acted);
    }
    life.machine.run(&["gc"])?;
    life.machine.mount.stop()?;
    life.backups.check(Scope::All).during("at the end")?;
    life.backups.check_newest(life.machine.oracle.root())?;
    life.machine.mount.fsck()
}
