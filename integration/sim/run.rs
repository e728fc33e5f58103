//! One run, in a process of its own: what it is asked to do, its log, and its verdict.

use std::fmt::{self, Write};
use std::time::Duration;

use nexus_sim_os::{self as os, Host};
use serde::{Deserialize, Serialize};
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::plan::{self, Plan};
use crate::{scenarios, workload};

/// Far more than any run needs, even on a slow and busy machine.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(600);
const SIMULATED_TIME_LIMIT: Duration = Duration::from_secs(2 * 3600);
/// If this variable is 1, the members log at the debug level.
pub(crate) const DEBUG_VARIABLE: &str = "NEXUS_SIM_DEBUG";

/// All that decides a run.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub seed: u64,
    /// The scripted scenario to play instead of the seed's plan.
    pub scenario: Option<String>,
    /// The numbers of the plan's faults that happen. `None` means all.
    pub only_faults: Option<Vec<usize>>,
}

/// What a run can find to be wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Check {
    /// Acknowledged text is in its file, in a conflict copy, or where `status` points.
    Acknowledged,
    /// A backup restores to a state that the files had.
    BackedUp,
    /// A member that is in sync can read its files offline.
    InSync,
    /// A member is unhealthy only during a fault, or while its user has something real to resolve.
    Unhealthy,
    /// After the faults, the members agree in bounded time, without sending too much.
    Converges,
    /// An operation fails only if a fault is a reason for that.
    Available,
    /// A scenario's own expectation, or its set-up.
    Scenario,
    /// The process has panicked, or has not ended.
    Crash,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Violation {
    pub check: Check,
    pub message: String,
}

/// What a run prints in the end.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub trace_hash: u64,
    pub simulated: Duration,
    pub violation: Option<Violation>,
}

/// Ends the run with a violation of a [`Check`].
macro_rules! violation {
    ($check:ident, $($message:tt)*) => {
        $crate::run::end(Some($crate::run::Violation { check: $crate::run::Check::$check, message: format!($($message)*) }))
    };
}

/// Ends the run with a violation of a [`Check`], unless a condition holds.
macro_rules! require {
    ($check:ident, $condition:expr, $($message:tt)*) => {
        if !$condition {
            $crate::run::violation!($check, $($message)*)
        }
    };
}

pub(crate) use {require, violation};

/// The results of steps that no fault can excuse.
pub(crate) trait Required<T> {
    /// Ends the run as a failure of [`Check::Scenario`] if the step `what` has failed.
    fn required(self, what: &str) -> T;
}

impl<T, E: fmt::Display> Required<T> for Result<T, E> {
    fn required(self, what: &str) -> T {
        self.unwrap_or_else(|error| violation!(Scenario, "cannot {what}: {error}"))
    }
}

/// Plays a job, and ends the process.
pub(crate) fn play(job: &Job) -> ! {
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        os::exit(101);
    }));
    if let Err(error) = os::start(plan::machine_settings(job.seed), REAL_TIME_LIMIT) {
        eprintln!("cannot start the simulation, which needs root or user namespaces: {error}");
        os::exit(2);
    }
    start_log();
    std::thread::spawn(|| {
        std::thread::sleep(SIMULATED_TIME_LIMIT);
        violation!(Converges, "the run has not ended");
    });
    match &job.scenario {
        Some(name) => (scenarios::find(name).expect("the driver has checked the name").play)(job.seed),
        None => workload::play(&Plan::of(job)),
    }
    end(None)
}

pub(crate) fn end(violation: Option<Violation>) -> ! {
    if let Some(violation) = &violation {
        tracing::error!("{}", violation.message);
    }
    let verdict = Verdict { trace_hash: os::trace_hash(), simulated: os::now(), violation };
    println!("{}", serde_json::to_string(&verdict).expect("a verdict is JSON"));
    os::exit(0)
}

fn start_log() {
    let is_debug = std::env::var_os(DEBUG_VARIABLE).is_some_and(|value| value == "1");
    let filter = Targets::new().with_target("nexus", if is_debug { LevelFilter::DEBUG } else { LevelFilter::INFO });
    let subscriber = tracing_subscriber::registry().with(filter).with(OneClock);
    tracing::subscriber::set_global_default(subscriber).expect("there is no other subscriber");
}

/// Writes the events of all hosts to standard error, with the simulation's time.
struct OneClock;

impl<S: tracing::Subscriber> Layer<S> for OneClock {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let host = Host::current().map(Host::name).unwrap_or_default();
        let is_own = event.metadata().target().starts_with(env!("CARGO_CRATE_NAME"));
        let level = if is_own { "*" } else { event.metadata().level().as_str() };
        let mut line = format!("{:11.6} {host:<7} {level:<5}", os::now().as_secs_f64());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a string cannot fail.
            let _ =
                if field.name() == "message" { write!(line, " {value:?}") } else { write!(line, " {field}={value:?}") };
        });
        line.push('\n');
        eprint!("{line}");
    }
}
