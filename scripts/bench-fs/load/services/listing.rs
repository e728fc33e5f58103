//! Times the listing of one large directory in a view that hides some of its entries, and in two unfiltered mounts.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::{Bench, mount_view};
use crate::scenario::volume::WORK;
use crate::scenario::{Outcome, file_count, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::Task;
use crate::worker::group::WorkerGroup;
use crate::workloads::Cache;

/// The index of the view and of the further mount. The third is the plain mount.
const VIEW: usize = 0;
const FURTHER: usize = 1;
/// Entries that only the unfiltered mounts show.
const HIDDEN: u64 = 100;

/// Lists the directory on each mount in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (volume, entries) = (bench.volume()?, bench.sizes.entries);
    let work = |dir: &Path, task, count| WorkerGroup::spawn(bench.interrupt, &[dir], task, count, 0)?.time();
    work(&volume.work, Task::Create, entries)?;
    (0..HIDDEN)
        .try_for_each(|i| fs::write(volume.work.join(format!("{i}.key")), ""))
        .during(|| "creating the hidden files".to_owned())?;
    let (view, further) = (mount_view(&volume)?, volume.mount_again(None)?);
    let dirs = [view.0.join(WORK), further.0.join(WORK), volume.work.clone()];
    let report = |name| Report::new(vec![bench.column("view", Role::Nexus), bench.column(name, Role::Local)]);
    let (mut against_further, mut against_plain) = (report("further"), report("plain"));
    for run in 0..bench.runs {
        for (i, dir) in in_turn(&dirs, run) {
            wait_until_idle([&volume.subject]);
            let (count, column) = if i == VIEW { (entries, 0) } else { (entries + HIDDEN, 1) };
            for (state, cache) in [("cold", Cache::NoInodes), ("warm", Cache::AsIs)] {
                for (step, with_stat) in [("readdir", false), ("readdir+stat", true)] {
                    cache.prepare()?;
                    let time = if with_stat { work(dir, Task::List, count)? } else { list_names(dir, count)? };
                    if i <= FURTHER {
                        against_further.record(&format!("filtered: {step} {state}"), Unit::Latency, column, time);
                    }
                    // Linux serves a warm listing of the plain mount without the daemon.
                    if i != FURTHER && cache != Cache::AsIs {
                        against_plain.record(&format!("{step} {state}"), Unit::Latency, column, time);
                    }
                }
            }
        }
    }
    let title = format!("A filtered listing of {}, against", file_count(entries));
    outcome.tables.push((format!("{title} an unfiltered further mount"), against_further));
    outcome.tables.push((format!("{title} the plain mount"), against_plain));
    Ok(())
}

/// Times a listing of `dir`, which must have `count` entries.
fn list_names(dir: &Path, count: u64) -> Result<Duration, Failure> {
    let started = Instant::now();
    let listed = fs::read_dir(dir).and_then(|mut entries| entries.try_fold(0, |sum, entry| entry.map(|_| sum + 1)));
    match listed.during(|| format!("listing {}", dir.display()))? {
        listed if listed == count => Ok(started.elapsed()),
        listed => Err(Failure::new(format!("{} has {listed} entries, expected {count}", dir.display()))),
    }
}
