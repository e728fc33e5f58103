//! Times how long a user can still open a file after `revoke`, on the same node and on another member of the zone.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use fastrand::Rng;
use nexus_bench::{Context, Failure, Report, Role, Unit};
use nexus_harness::servers::{Postgres, Valkey};

use super::{Bench, set_stores};
use crate::interrupt::Interrupt;
use crate::scenario::Outcome;
use crate::scenario::volume::{Volume, WORK};
use crate::worker::group::time_program;

/// How long a grant or a revocation may take to reach a node.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two opens, which is the resolution of the results.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest random pause before a revocation. It keeps the rounds out of step with a node that polls the database.
const MAX_PAUSE_MS: u64 = 500;
const USER: &str = "bob";
const FILE: &str = "file";

/// A volume whose working directory is a zone.
struct Member<'a>(Volume<'a>);

/// Measures one node with SQLite, and two nodes with PostgreSQL, without and with a cache store.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let mut report = Report::new(vec![bench.column("nexus", Role::Nexus)]);
    let mut measure_all = || {
        rounds(bench, "SQLite", &bench.volume()?, None, &mut report)?;
        in_a_zone(bench, "PostgreSQL", "none", &mut report)?;
        let cache = Valkey::start().map_err(from_harness)?;
        in_a_zone(bench, "PostgreSQL and a cache", &cache.url(), &mut report)
    };
    // A missing server must not discard the rows that were measured without it.
    let done = measure_all();
    outcome.tables.push(("From `revoke` until an open fails".to_owned(), report));
    done
}

/// Measures two nodes that share a zone, a new PostgreSQL server and the cache store `cache`.
fn in_a_zone(bench: &Bench<'_>, stores: &str, cache: &str, report: &mut Report) -> Result<(), Failure> {
    let database = Postgres::start().map_err(from_harness)?;
    let member = || {
        let address = nexus_harness::ports::address().map_err(from_harness)?;
        let configure = |daemon: &mut Command| set_stores(daemon.args(["--listen", &address]), &database.url(), cache);
        Volume::start_with(bench, bench.program, bench.column("nexus", Role::Nexus), &configure).map(Member)
    };
    let (Member(first), Member(second)) = &(member()?, member()?);
    let (_, invitation) = first.run(&["share", &first.work.to_string_lossy()])?;
    time_program(bench.interrupt, Command::new(bench.program).args(["join", invitation.trim()]).arg(&second.work))?;
    rounds(bench, stores, first, Some(second), report)
}

/// Grants and revokes repeatedly on `this` node, while the user's views are mounted on both.
fn rounds(
    bench: &Bench<'_>,
    stores: &str,
    this: &Volume<'_>,
    other: Option<&Volume<'_>>,
    report: &mut Report,
) -> Result<(), Failure> {
    let (interrupt, dir) = (bench.interrupt, this.work.to_string_lossy());
    fs::write(this.work.join(FILE), "content").during(|| format!("creating a file in {dir}"))?;
    this.run(&["user", "add", USER])?;
    let views = [this].into_iter().chain(other).map(|volume| volume.mount_again(Some(USER)));
    let views: Vec<_> = views.collect::<Result<_, _>>()?;
    let files: Vec<_> = views.iter().map(|view| view.0.join(WORK).join(FILE)).collect();
    let mut longest = vec![Duration::ZERO; files.len()];
    let mut record = |node: usize, what: &str, time| {
        let node = if node == 0 { "this" } else { "other" };
        report.record(&format!("{node} node, {what}: {stores}"), Unit::Latency, 0, time);
    };
    let mut rng = Rng::with_seed(bench.options.seed);
    for _ in 0..bench.runs * bench.sizes.repeats {
        this.run(&["grant", USER, "viewer", &dir])?;
        files.iter().try_for_each(|file| await_access(file, true, interrupt).map(drop))?;
        sleep(Duration::from_millis(rng.u64(..MAX_PAUSE_MS)));
        thread::scope(|scope| {
            // The opens also keep the nodes' cached answers fresh.
            let watchers: Vec<_> =
                files.iter().map(|file| scope.spawn(|| await_access(file, false, interrupt))).collect();
            let started = Instant::now();
            this.run(&["revoke", USER, &dir])?;
            let returned = Instant::now();
            let still_open: Vec<bool> = files.iter().map(|file| can_open(file)).collect::<Result<_, _>>()?;
            for (node, ((watcher, still_open), longest)) in
                watchers.into_iter().zip(still_open).zip(&mut longest).enumerate()
            {
                let denied = watcher.join().map_err(|_| Failure::new("a thread has panicked"))??;
                let late = if still_open { denied - returned } else { Duration::ZERO };
                record(node, "from the start", denied - started);
                record(node, "from the return", late);
                *longest = late.max(*longest);
            }
            Ok::<_, Failure>(())
        })?;
    }
    for (node, time) in longest.into_iter().enumerate() {
        record(node, "longest from the return", time);
    }
    Ok(())
}

/// Opens `file` repeatedly until that is `allowed` or not, and returns that moment.
fn await_access(file: &Path, allowed: bool, interrupt: &Interrupt) -> Result<Instant, Failure> {
    let started = Instant::now();
    while can_open(file)? != allowed {
        interrupt.check()?;
        if started.elapsed() > TIMEOUT {
            let change = if allowed { "grant" } else { "revocation" };
            return Err(Failure::new(format!("the {change} has not reached {} in {TIMEOUT:?}", file.display())));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(Instant::now())
}

fn can_open(file: &Path) -> Result<bool, Failure> {
    match File::open(file) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(false),
        opened => opened.map(|_| true).during(|| format!("opening {}", file.display())),
    }
}

fn from_harness(stop: nexus_harness::failure::Stop) -> Failure {
    Failure::new(stop.reason())
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        // The zone is a nested mount. If this fails, dropping the volume forces the unmount.
        let _ = self.0.run(&["umount", &self.0.subject.root.to_string_lossy()]);
    }
}
