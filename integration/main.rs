//! `nexus-suite`: runs one mount suite in a chosen configuration, one case after another.
//!
//! It serves soak tests and reproducing a failure. `scripts/test` runs the same cases through nextest.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use nexus_harness::failure::Check;
use nexus_harness::janitor::Janitor;
use nexus_harness::lab::Lab;
use nexus_harness::namespace;
use nexus_harness::transport::Transport;
use nexus_suites::{Amount, Suite};

/// Runs a suite of tests on a mount of the real daemon. Needs root.
#[derive(Parser)]
struct Arguments {
    /// The suite to run.
    suite: Suite,
    /// Run only cases whose names contain one of these. For model and history they are seeds, for storm rounds.
    cases: Vec<String>,
    /// The daemon's binary.
    #[arg(long, default_value = "target/debug/nexus-fuse")]
    binary: PathBuf,
    /// The directory that has COMMIT/nexus-fuse of the last release, for the upgrade suite.
    #[arg(long, default_value = "target/released")]
    releases: PathBuf,
    /// The directory with the pjdfstest and fsx binaries. Other tools are installed next to it.
    #[arg(long, default_value = "target/tools/bin")]
    tools: PathBuf,
    /// A directory on the host file system for all temporary files.
    #[arg(long, default_value = "/tmp")]
    scratch: PathBuf,
    /// Test this directory instead of a mount.
    #[arg(long, value_name = "DIRECTORY")]
    no_mount: Option<PathBuf>,
    /// The FUSE transport. By default the daemon chooses, and the crash suite alternates.
    #[arg(long)]
    transport: Option<Transport>,
    /// Keep content in an S3 server, behind a tiny cache. In a zone, that is the zone's store, and sizes are tiny.
    #[arg(long)]
    store: bool,
    /// Test in a zone of three daemons.
    #[arg(long, conflicts_with_all = ["no_mount"])]
    zone: bool,
    /// Test in a zone of three daemons with write delegation.
    #[arg(long, conflicts_with_all = ["no_mount", "zone"])]
    zone_async: bool,
    /// Test in a zone of three daemons, and send the model test's calls to each in turn.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async"])]
    zone_spread: bool,
    /// Mount the zone's members with `zone_commit=close`.
    #[arg(long, requires = "zone", conflicts_with = "eventual")]
    close: bool,
    /// Make the zone eventual.
    #[arg(long, requires = "zone")]
    eventual: bool,
    /// Keep the member under test offline, and merge its changes at the end.
    #[arg(long, requires = "eventual")]
    offline: bool,
    /// Test a further mount of a volume that has three, and send the model test's calls to each in turn.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async", "zone_spread"])]
    further_mount: bool,
    /// Test a branch of the volume. fsx and the model test start from files that it inherits.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async", "zone_spread", "further_mount"])]
    branch: bool,
    /// Take and remove snapshots continuously.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async", "zone_spread", "branch"])]
    snapshots: bool,
    /// Test the view of a user who has all rights.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async", "zone_spread", "further_mount", "branch", "snapshots"])]
    view: bool,
    /// Test the remote mount of an admin who has all rights.
    #[arg(long, conflicts_with_all = ["no_mount", "store", "zone", "zone_async", "zone_spread", "further_mount", "branch", "snapshots", "view"])]
    remote: bool,
    /// Make that the mount of a branch, with a delegation and a disk cache.
    #[arg(long, requires = "remote")]
    delegated: bool,
    /// Recall that delegation, and cut its connection, at random.
    #[arg(long, requires = "delegated")]
    disturbed: bool,
    /// Mount with `-o writeback`.
    #[arg(long, conflicts_with_all = ["no_mount", "zone", "zone_async", "zone_spread", "further_mount", "branch", "view", "remote"])]
    writeback: bool,
    /// Run the services suite on PostgreSQL and Valkey, without the cases that choose their own stores.
    #[arg(long)]
    servers: bool,
    /// The first seed of randomised tests. Each test prints the seeds that it uses.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The duration of the suites that run for a fixed time.
    #[arg(long)]
    seconds: Option<u64>,
    /// The number of runs of the history or lifecycle suite, each with the next seed.
    #[arg(long)]
    seeds: Option<u64>,
    /// The duration of the history or lifecycle suite, instead of a number of runs.
    #[arg(long, conflicts_with = "seeds")]
    minutes: Option<u64>,
    /// Use the sizes and durations of a soak test.
    #[arg(long)]
    soak: bool,
    /// Use the rounds and sizes of `scripts/test` without `--full`.
    #[arg(long, conflicts_with = "soak")]
    brief: bool,
}

fn main() -> ExitCode {
    // The storm suite starts its clients as `nexus-suite storm-client ARGUMENT...`.
    let result = if std::env::args_os().nth(1).is_some_and(|word| word == "storm-client") {
        nexus_suites::storm_client(&std::env::args().skip(2).collect::<Vec<_>>()).map(|()| true)
    } else {
        run(Arguments::parse())
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(stop) => {
            eprintln!("{stop:?}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether nothing failed, and something passed or the transport is unavailable.
fn run(arguments: Arguments) -> Check<bool> {
    namespace::isolate()?;
    let janitor = Janitor::start(&arguments.scratch)?;
    let lab = Lab {
        binary: std::path::absolute(arguments.binary)?,
        releases: std::path::absolute(arguments.releases)?,
        runner: std::env::current_exe()?,
        tools: std::path::absolute(arguments.tools)?,
        scratch: janitor.path().to_owned(),
        host_dir: arguments.no_mount.map(std::fs::canonicalize).transpose()?,
        transport: arguments.transport,
        store: arguments.store,
        zone: arguments.zone || arguments.zone_async || arguments.zone_spread,
        zone_async: arguments.zone_async,
        zone_close: arguments.close,
        zone_eventual: arguments.eventual,
        zone_offline: arguments.offline,
        zone_spread: arguments.zone_spread,
        further_mount: arguments.further_mount,
        branch: arguments.branch,
        snapshots: arguments.snapshots,
        view: arguments.view,
        remote: arguments.remote,
        delegated: arguments.delegated,
        disturbed: arguments.disturbed,
        writeback: arguments.writeback,
        servers: arguments.servers,
        soak: arguments.soak,
        brief: arguments.brief,
        seed: arguments.seed,
        seconds: arguments.seconds,
    };
    let amount = Amount { seeds: arguments.seeds, minutes: arguments.minutes };
    let tally = arguments.suite.run(&lab, &arguments.cases, amount);
    let (store, zone) = (if lab.store { "-store" } else { "" }, if lab.zone { "-zone" } else { "" });
    let transport = lab.transport.map(|transport| format!("-{transport}")).unwrap_or_default();
    println!("{}", tally.line(&format!("{}{store}{zone}{transport}", arguments.suite)));
    let is_unavailable = lab.transport.is_some_and(|transport| transport.needed().is_err());
    Ok(tally.failed == 0 && (tally.passed > 0 || is_unavailable))
}
