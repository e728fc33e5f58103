//! Runs many jobs side by side, and sums them up.

use std::io;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::process::{self, Finished, last_lines};
use super::{command_of, describe_failure};
use crate::run::Job;
use crate::scenarios;

const CI_SEEDS: RangeInclusive<u64> = 1..=30;
/// How many seeds CI gives each scenario. A race may be lost under only some schedules.
const CI_SCENARIO_SEEDS: u64 = 3;
/// Seeds that are multiples of this run twice, and must give the same trace.
const REPLAY_INTERVAL: u64 = 10;
/// How much of its log a failed run shows.
const LOG_LINES: usize = 25;

pub(crate) struct Batch {
    pub workers: usize,
    /// After this time, no further run starts.
    pub time_limit: Option<Duration>,
    pub shrinks: bool,
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: u64,
    simulated: Duration,
}

pub(super) fn of_ci() -> impl Iterator<Item = Job> + Send {
    let names = scenarios::all().into_iter().map(|scenario| scenario.name.to_owned());
    let scripted =
        names.flat_map(|name| of_seeds(Job { seed: 1, scenario: Some(name), ..Job::default() }, CI_SCENARIO_SEEDS));
    scripted.chain(CI_SEEDS.map(|seed| Job { seed, ..Job::default() }))
}

/// A job under `count` seeds, beginning with its own.
pub(super) fn of_seeds(first: Job, count: u64) -> impl Iterator<Item = Job> + Send {
    (0..count).map(move |offset| Job { seed: first.seed.wrapping_add(offset), ..first.clone() })
}

impl Batch {
    /// Returns whether all jobs passed.
    pub(super) fn run(&self, jobs: impl Iterator<Item = Job> + Send) -> io::Result<bool> {
        let began = Instant::now();
        let jobs = Mutex::new(jobs.take_while(|_| self.time_limit.is_none_or(|limit| began.elapsed() < limit)));
        let totals = Mutex::new(Totals::default());
        let work = |index: usize| -> io::Result<()> {
            nexus_sim_os::pin_to_processor(std::process::id() as usize + index)?;
            loop {
                let Some(job) = jobs.lock().next() else { return Ok(()) };
                let finished = process::run(&job, false)?;
                let problem = self.problem_of(&finished)?;
                let mut totals = totals.lock();
                totals.simulated += finished.verdict.simulated;
                if let Some(problem) = problem {
                    println!("{}\n{problem}", finished.summary());
                    totals.failed += 1;
                } else {
                    totals.passed += 1;
                }
            }
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.workers).map(|index| scope.spawn(move || work(index))).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
        })?;
        let Totals { passed, failed, simulated } = totals.into_inner();
        let hours = simulated.as_secs_f64() / 3600.0;
        println!("{} runs, {hours:.1} simulated hours in {} s", passed + failed, began.elapsed().as_secs());
        println!("sim: {passed} passed, {failed} failed, 0 skipped");
        Ok(failed == 0)
    }

    /// Describes how a run has failed, if it has.
    fn problem_of(&self, finished: &Finished) -> io::Result<Option<String>> {
        let job = &finished.job;
        if finished.verdict.violation.is_some() {
            let log = last_lines(&finished.log, LOG_LINES);
            return Ok(Some(format!("{log}\n{}", describe_failure(finished, self.shrinks)?)));
        }
        if job.seed.is_multiple_of(REPLAY_INTERVAL) {
            let again = process::run(job, false)?;
            if again.verdict.trace_hash != finished.verdict.trace_hash || again.log != finished.log {
                return Ok(Some(format!("FAILED: {} does not replay: {}\n", command_of(job), again.summary())));
            }
        }
        Ok(None)
    }
}
