//! Presents the matrix of mount suites to nextest, which runs each case in its own process and mount namespace.
//!
//! A case that cannot run is listed as ignored, with the reason at the end of its name.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `NEXUS_TEST_FULL` | If set, the whole matrix runs. |
//! | `NEXUS_TEST_TIER` | `basic` lists only the cases of plain `scripts/test`, and `further` only the others. |
//! | `NEXUS_TEST_SUITES` | Lists only these suites, separated by spaces. |
//! | `NEXUS_TEST_DIR` | A directory on a disk for temporary files. The default is /var/tmp. |
//! | `SEED` | The first seed of randomised tests. The default is 1. |

use std::env;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use libtest_mimic::{Arguments, Completion, Failed, Trial};
use nexus_harness::case::Tier;
use nexus_harness::failure::Stop;
use nexus_harness::janitor::Janitor;
use nexus_harness::lab::Lab;
use nexus_harness::namespace;
use nexus_suites::matrix::{self, Entry};

fn main() -> ExitCode {
    // Cases need a process each to run in parallel: some change process-wide state.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    let Ok(seed) = env::var("SEED").map_or(Ok(1), |seed| seed.parse()) else {
        eprintln!("SEED must be a number");
        return ExitCode::FAILURE;
    };
    let runner = PathBuf::from(env!("CARGO_BIN_EXE_nexus-suite"));
    let lab = Lab {
        binary: runner.with_file_name("nexus-fuse"),
        releases: Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target/released"),
        runner,
        tools: Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target/tools/bin"),
        scratch: env::var_os("NEXUS_TEST_DIR").map_or("/var/tmp".into(), PathBuf::from),
        seed,
        ..Lab::default()
    };
    let full = env::var_os("NEXUS_TEST_FULL").is_some();
    let blocker = blocker(&lab);
    if blocker.is_none()
        && !arguments.list
        && let Err(stop) = namespace::isolate()
    {
        eprintln!("{stop:?}");
        return ExitCode::FAILURE;
    }
    // When nextest runs one case, do not probe the requirements of all the others.
    let exact = arguments.filter.as_ref().filter(|_| arguments.exact);
    let entries = matrix::entries(&lab, full).into_iter().filter(|entry| is_selected(entry, full));
    let trials = entries.filter(|entry| exact.is_none_or(|name| name.starts_with(&entry.name))).map(|entry| {
        let too_long = (entry.tier == Tier::Full && !full).then_some("needs scripts/test --full");
        let reason = blocker.or(too_long).map(str::to_owned).or_else(|| entry.case.skip_reason(&entry.lab));
        let name = reason.as_ref().map_or(entry.name.clone(), |reason| format!("{} [skipped: {reason}]", entry.name));
        Trial::ignorable_test(name, move || run(entry)).with_ignored_flag(reason.is_some())
    });
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

fn is_selected(entry: &Entry, full: bool) -> bool {
    if let Ok(suites) = env::var("NEXUS_TEST_SUITES")
        && !suites.split(' ').any(|suite| entry.name.starts_with(&format!("{suite}::")))
    {
        return false;
    }
    match env::var("NEXUS_TEST_TIER").as_deref() {
        Ok("basic") => entry.tier == Tier::Basic,
        Ok("further") => entry.tier == Tier::Further || entry.tier == Tier::Full && full,
        _ => true,
    }
}

/// Returns why no case can run, if that is so.
fn blocker(lab: &Lab) -> Option<&'static str> {
    let is_built = lab.binary.exists() && lab.binary.with_file_name("nexus-s3-server").exists();
    let requirements = [
        (rustix::process::geteuid().is_root(), "needs root"),
        (Path::new("/dev/fuse").exists(), "needs /dev/fuse"),
        (env::var_os("NEXTEST").is_some(), "needs scripts/test or cargo nextest"),
        (is_built, "needs cargo build"),
    ];
    requirements.into_iter().find_map(|(is_met, reason)| (!is_met).then_some(reason))
}

fn run(entry: Entry) -> Result<Completion, Failed> {
    let result = Janitor::start(&entry.lab.scratch)
        .and_then(|janitor| entry.case.run(&Lab { scratch: janitor.path().to_owned(), ..entry.lab.clone() }));
    match result {
        Ok(()) => Ok(Completion::Completed),
        Err(Stop::Skipped(reason)) => Ok(Completion::ignored_with(reason)),
        Err(Stop::Failed(reason)) => Err(format!("{reason} (SEED={})", entry.lab.seed).into()),
    }
}
