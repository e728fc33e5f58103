//! Measures how much an audited view and the event log slow programs, compared with a volume that has no services.

use nexus_bench::{Context, Failure, Report, Role};

use super::{Bench, mount_view};
use crate::scenario::volume::WORK;
use crate::scenario::{Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::workloads;
use crate::workloads::programs::Inputs;

/// Times untar and cargo build on three volumes in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (scratch, sizes, seed) = (bench.scratch()?, bench.sizes.workloads, bench.options.seed);
    let inputs = Inputs::make(scratch.path(), sizes, seed, bench.interrupt)?;
    let workloads = workloads::Bench { sizes, inputs, interrupt: bench.interrupt.clone(), seed };
    let (plain, logged, viewed) = (bench.volume()?, bench.volume()?, bench.volume()?);
    let daemons = [&plain.subject, &logged.subject, &viewed.subject];
    logged.run(&["service", "load", "event-log"])?;
    let view = mount_view(&viewed)?;
    let roots = [("plain", &plain.work), ("view", &view.0.join(WORK)), ("event-log", &logged.work)];
    for (_, root) in roots {
        sizes.crates.write(&root.join("crates")).during(|| format!("writing crates to {}", root.display()))?;
    }
    let mut reports = ["view", "event-log"]
        .map(|name| (name, Report::new(vec![bench.column("plain", Role::Local), bench.column(name, Role::Nexus)])));
    for run in 0..bench.runs {
        for (_, &(subject, root)) in in_turn(&roots, run) {
            wait_until_idle(daemons);
            let done = workloads.untar_and_build(root, &mut |row, unit, time| {
                for (name, report) in &mut reports {
                    if let Some(column) = ["plain", name].iter().position(|column| *column == subject) {
                        report.record(&format!("{name}: {row}"), unit, column, time);
                    }
                }
            });
            done.during(|| subject.to_owned())?;
        }
    }
    wait_until_idle(daemons);
    for volume in [&logged, &viewed] {
        if !volume.run(&["log", "--op", "rmdir"])?.1.contains("rmdir") {
            return Err(Failure::new("the audit log lacks the workload's events"));
        }
    }
    let sizes = format!("an archive of {} files, {} crates", sizes.tree_files, sizes.crates.libraries + 1);
    let titles = ["In an audited view", "On the owner's mount with event-log"];
    for (title, (_, report)) in titles.into_iter().zip(reports) {
        outcome.tables.push((format!("{title}, against a plain mount without services ({sizes})"), report));
    }
    Ok(())
}
