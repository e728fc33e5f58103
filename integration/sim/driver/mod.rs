//! The command line, which starts a process for each run and reports on it.

mod batch;
mod process;
mod shrink;

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use self::batch::Batch;
use self::process::Finished;
use crate::plan::Plan;
use crate::run::{self, Job};
use crate::scenarios;

/// Runs a whole cluster from a seed, in simulated time, and checks what it stores and says.
#[derive(Parser)]
#[command(name = "scripts/sim")]
struct Arguments {
    /// The seed, or the first of several.
    #[arg(required_unless_present_any = ["ci", "list"])]
    seed: Option<u64>,
    /// Play this scripted scenario instead of the seed's plan.
    #[arg(long, value_name = "NAME", conflicts_with = "faults")]
    scenario: Option<String>,
    /// Keep only the faults with these numbers; 0 keeps none.
    #[arg(long, value_name = "N,...", value_delimiter = ',')]
    faults: Option<Vec<usize>>,
    /// Print the members' logs even if the run passes.
    #[arg(long)]
    log: bool,
    /// Log at the debug level. That can change the run.
    #[arg(long)]
    debug: bool,
    /// Do not search for the fewest faults that cause a failure.
    #[arg(long)]
    no_shrink: bool,
    /// Run this many seeds.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["faults", "log", "debug"])]
    seeds: Option<u64>,
    /// Run new seeds for this long.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), conflicts_with_all = ["faults", "log", "debug"])]
    minutes: Option<u64>,
    /// How many runs go on at a time [default: one for each processor].
    #[arg(long)]
    jobs: Option<std::num::NonZeroUsize>,
    /// Run all scenarios and the fixed seeds, some of them twice.
    #[arg(long, conflicts_with = "seed")]
    ci: bool,
    /// List the scenarios.
    #[arg(long, conflicts_with = "seed")]
    list: bool,
}

/// The first argument of the process of one run. The second is its job.
const PLAY: &str = "play";

/// Runs the command.
pub fn main() -> ExitCode {
    if let [_, command, job] = std::env::args().collect::<Vec<_>>().as_slice()
        && command == PLAY
    {
        run::play(&serde_json::from_str(job).expect("the driver has passed a job"));
    }
    let arguments = Arguments::parse();
    if arguments.list {
        for scenario in scenarios::all() {
            println!("{}", scenario.name);
        }
        return ExitCode::SUCCESS;
    }
    if let Some(name) = arguments.scenario.as_ref().filter(|name| scenarios::find(name).is_none()) {
        eprintln!("there is no scenario {name:?}; --list shows their names");
        return ExitCode::from(2);
    }
    match execute(arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether all runs passed.
fn execute(arguments: Arguments) -> std::io::Result<bool> {
    nexus_sim_os::disable_address_randomization()?;
    let job =
        Job { seed: arguments.seed.unwrap_or_default(), scenario: arguments.scenario, only_faults: arguments.faults };
    let count = Plan::of(&Job { only_faults: None, ..job.clone() }).events.len();
    if let Some(number) = job.only_faults.iter().flatten().find(|number| **number > count) {
        return Err(std::io::Error::other(format!("there is no fault {number}: seed {} has {count}", job.seed)));
    }
    let batch = Batch {
        workers: arguments.jobs.map_or_else(std::thread::available_parallelism, Ok)?.get(),
        time_limit: arguments.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60))),
        shrinks: !arguments.no_shrink,
    };
    if arguments.ci {
        return batch.run(batch::of_ci());
    }
    if arguments.seeds.is_some() || arguments.minutes.is_some() {
        return batch.run(batch::of_seeds(job, arguments.seeds.unwrap_or(u64::MAX)));
    }
    nexus_sim_os::pin_to_processor(std::process::id() as usize)?;
    let finished = process::run(&job, arguments.debug)?;
    if arguments.log || finished.verdict.violation.is_some() {
        print!("{}", finished.log);
    }
    print!("{}", describe_faults(&job));
    if finished.verdict.violation.is_some() {
        print!("{}", describe_failure(&finished, batch.shrinks)?);
    }
    println!("{}", finished.summary());
    Ok(finished.verdict.violation.is_none())
}

/// The command that repeats a run.
fn command_of(job: &Job) -> String {
    let mut command = format!("scripts/sim {}", job.seed);
    if let Some(name) = &job.scenario {
        command += &format!(" --scenario {name}");
    }
    if let Some(numbers) = &job.only_faults {
        command += &format!(" --faults {}", numbers.iter().map(usize::to_string).collect::<Vec<_>>().join(","));
    }
    command
}

fn describe_faults(job: &Job) -> String {
    let mut text = String::new();
    if job.scenario.is_none() {
        for event in Plan::of(job).events {
            text += &format!(
                "  {:2}. at {:.1?} for {:.1?}: {:?}\n",
                event.number, event.start, event.duration, event.mishap
            );
        }
    }
    text
}

/// Says what has failed and how to repeat it, also with the fewest faults.
fn describe_failure(finished: &Finished, shrinks: bool) -> std::io::Result<String> {
    let Some(violation) = &finished.verdict.violation else { return Ok(String::new()) };
    let mut text = format!("FAILED {:?}: {}\n", violation.check, violation.message);
    text += &format!("repeat it with: {}\n", command_of(&finished.job));
    if shrinks && finished.job.scenario.is_none() {
        let smallest = shrink::fewest_faults(&finished.job, violation.check)?;
        text += &format!("the fewest faults that still fail that check: {}\n", command_of(&smallest));
        text += &describe_faults(&smallest);
    }
    Ok(text)
}
