//! Jobs on three daemons with one PostgreSQL, under seeded kills, suspensions and partitions.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use nexus_harness::case::{Case, Invariant, Tier};
use nexus_harness::cluster::{Cluster, Event, Fault};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::{Postgres, Valkey};
use nexus_harness::status;
use nexus_harness::tool::wait_until;
use serde_json::Value;

use crate::history::schedule::schedule;
use crate::services::fixture::{CACHE_STORE, RECORD_STORE};

const NODES: usize = 3;
/// Each attempt leaves a file of its own, and appends to one that all attempts of its job share.
const SCRIPT: &str =
    r#"echo "$NEXUS_ATTEMPT" >> "$NEXUS_JOB.log"; sleep "$1"; echo done > "$NEXUS_JOB.$NEXUS_ATTEMPT""#;

pub fn cases(lab: &Lab) -> Vec<Case> {
    let cases = [
        Case::new("jobs on three daemons have one result each, whatever fails", |lab| run(lab, 24, "1.5", 9))
            .proves(Invariant(14))
            .not_basic(),
        Case::new("1,000 jobs on three daemons have one result each", |lab| run(lab, 1000, "0.3", 120)).long(),
    ];
    // With `servers`, they also have a cache store.
    cases.into_iter().filter(|case| !lab.servers || case.tier() != Tier::Full).map(Case::heavy).collect()
}

fn run(lab: &Lab, count: usize, pause: &str, seconds: u64) -> Check {
    let (postgres, valkey) = (Postgres::start()?, lab.servers.then(Valkey::start).transpose()?);
    let cache = valkey.as_ref().map_or("none".to_owned(), Valkey::socket_url);
    let cluster = Cluster::on_hosts_with(lab, (NODES, 0), |mount| {
        mount.with_variable(RECORD_STORE, &postgres.socket_url()).with_variable(CACHE_STORE, &cache)
    })?;
    let checked = submit(&cluster, count, pause).and_then(|()| {
        // The first two faults strike daemons that are known to have jobs.
        let event = |ms, fault, begins| Event { at: Duration::from_millis(ms), fault, begins };
        let (frozen, killed) = (Fault::Suspended(0), Fault::Killed(1));
        let opening =
            [event(0, frozen, true), event(0, killed, true), event(500, killed, false), event(4000, frozen, false)];
        cluster.play(&opening, Duration::ZERO)?;
        let length = Duration::from_secs(seconds - 4);
        cluster.play(&schedule(lab.seed, NODES, length), length)?;
        cluster.heal()?;
        check(&cluster, count, Duration::from_secs(120 + count as u64))
    });
    checked.during(cluster.log_tail())?;
    cluster.finish()
}

fn jobs(cluster: &Cluster, arguments: &[&str]) -> Check<Vec<Value>> {
    status::parse(&cluster.command(2, &["job", "ls", "--json"]).args(arguments).ok()?)
}

/// Queues the jobs, and returns once every daemon is running some.
fn submit(cluster: &Cluster, count: usize, pause: &str) -> Check {
    fs::create_dir(cluster.zone(0).join("out"))?;
    for node in 0..NODES {
        cluster.command(node, &["job", "config", "--concurrency", "0", "--slots", "2", "--lease", "2s"]).ok()?;
    }
    for number in 0..count {
        let submit = cluster.command(0, &["job", "submit", "--retries", "20", "--backoff", "1s"]);
        let submit = submit.arg("--write").arg(cluster.zone(0).join("out"));
        submit.args(["--", "sh", "-c", SCRIPT, "sh", pause]).ok().during(format!("submit job {number}"))?;
    }
    cluster.command(0, &["job", "config", "--concurrency", "64"]).ok()?;
    wait_until("every daemon runs a job", Duration::from_secs(60), || {
        Ok(jobs(cluster, &["--state", "running"])?.len() > 2 * (NODES - 1)
            || jobs(cluster, &["--state", "queued"])?.is_empty())
    })
}

/// Waits for the jobs, and checks that every member has the files of each job's merged attempt, and no others.
fn check(cluster: &Cluster, count: usize, timeout: Duration) -> Check {
    let (mut all, limit) = (Vec::new(), count.to_string());
    wait_until("all jobs have ended", timeout, || {
        std::thread::sleep(Duration::from_millis(250));
        all = jobs(cluster, &["--limit", &limit])?;
        Ok(all.iter().all(|job| job.get("state").is_some_and(|state| state != "queued" && state != "running")))
    })?;
    let (mut expected, mut repeated) = (BTreeMap::new(), 0);
    for job in &all {
        let number = |pointer| job.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
        let (id, attempt) = (number("/id"), number("/attempts/0/number"));
        ensure!(job.pointer("/attempts/0/outcome").is_some_and(|outcome| outcome == "merged"), "{job}");
        expected
            .extend([(format!("{id}.log"), format!("{attempt}\n")), (format!("{id}.{attempt}"), "done\n".to_owned())]);
        repeated += attempt - 1;
    }
    println!("        {count} jobs needed {repeated} further attempts");
    ensure!(all.len() == count, "there are {} jobs", all.len());
    cluster.agree(timeout)?;
    for node in 0..NODES {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(cluster.zone(node).join("out"))? {
            let entry = entry?;
            found.insert(entry.file_name().display().to_string(), fs::read_to_string(entry.path())?);
        }
        let differing: Vec<_> =
            found.keys().chain(expected.keys()).filter(|name| found.get(*name) != expected.get(*name)).collect();
        ensure!(
            differing.is_empty(),
            "on node {node}, these files are not as the merged attempts left them: {differing:?}"
        );
        wait_until("the attempts' branches are gone", timeout, || {
            Ok(!cluster.command(node, &["branch", "ls"]).ok()?.contains("nexus-task"))
        })?;
    }
    Ok(())
}
