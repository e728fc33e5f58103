//! A Jepsen-style linearizability test of a zone.
//!
//! Clients work on several real daemons while a seeded schedule partitions, suspends and kills them. The recorded
//! history must be linearizable. After the faults heal, every node must serve requests again in time, keep all
//! acknowledged changes, and converge to the same state.

mod check;
mod client;
mod model;
mod record;
pub mod remote;
pub mod schedule;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use client::{Client, Order, Shared};
use nexus_harness::case::{Case, Invariant, Tally};
use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, Stop, ensure};
use nexus_harness::lab::{ASYNC, Lab};
use record::{Key, Operation};

/// How long faults are injected in each run.
const RUN: Duration = Duration::from_secs(20);
/// The length of a run with one reachable node, each fault of which stops all calls.
const FORWARDED_RUN: Duration = Duration::from_secs(60);
/// Every node must serve requests again within this time after the faults heal.
const LIVENESS: Duration = Duration::from_secs(60);
/// Clients per node.
const CLIENTS: usize = 2;
/// The number of cluster configurations. Consecutive seeds cycle through them.
const CONFIGURATIONS: u64 = 7;

/// How many runs to make.
#[derive(Clone, Copy, Debug, Default)]
pub struct Amount {
    /// The number of runs, each with its own seed. The default is one for each configuration.
    pub seeds: Option<u64>,
    /// Run for this long instead.
    pub minutes: Option<u64>,
}

/// One case for each cluster configuration.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let case = |seed: u64| {
        Case::new(format!("seed={seed}"), move |lab| run(lab, Amount::default(), &[seed.to_string()]).check())
            .proves(Invariant(4))
            .alone()
            .long_if(nodes_behind_nat(seed) > 1)
    };
    (lab.seed..lab.seed.saturating_add(CONFIGURATIONS)).map(case).collect()
}

/// Runs one seed after another. A non-empty `filter` lists the seeds.
pub fn run(lab: &Lab, amount: Amount, filter: &[String]) -> Tally {
    let mut tally = Tally::default();
    let wanted: Vec<u64> = filter.iter().filter_map(|word| word.parse().ok()).collect();
    let until =
        amount.minutes.or(lab.soak.then_some(60)).map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let count = amount.seeds.unwrap_or(CONFIGURATIONS);
    let seeds: Box<dyn Iterator<Item = u64>> = match until {
        _ if !wanted.is_empty() => Box::new(wanted.into_iter()),
        Some(until) => Box::new((lab.seed..).take_while(move |_| Instant::now() < until)),
        None => Box::new(lab.seed..lab.seed.saturating_add(count)),
    };
    for seed in seeds {
        // The numbers of full members and witnesses. `Turns` and `Homes` let nodes obtain write delegations.
        let (members, order) = match seed % CONFIGURATIONS {
            0 => ((2, 1), Order::Mixed),
            1 => ((3, 0), Order::Mixed),
            2 => ((5, 0), Order::Mixed),
            3 => ((3, 0), Order::Turns),
            4 => ((3, 0), Order::Homes),
            _ => ((3, 0), Order::Mixed),
        };
        let behind_nat = nodes_behind_nat(seed);
        let start_time = Instant::now();
        let result = one_seed(lab, seed, members, behind_nat, order);
        let nodes = match (members, order) {
            ((nodes, _), _) if behind_nat > 0 => format!("{nodes} nodes, {behind_nat} behind NAT"),
            ((nodes, _), Order::Turns) => format!("{nodes} nodes that take turns"),
            ((nodes, _), Order::Homes) => format!("{nodes} nodes with a directory each"),
            ((nodes, 0), Order::Mixed) => format!("{nodes} nodes"),
            ((nodes, _), Order::Mixed) => format!("{nodes} nodes and a witness"),
        };
        match &result {
            Ok(()) => println!("ok      seed {seed}, {nodes} ({:.1} s)", start_time.elapsed().as_secs_f32()),
            Err(Stop::Failed(reason)) => println!("FAILED  seed {seed}, {nodes}: {reason}"),
            Err(Stop::Skipped(reason)) => println!("skipped seed {seed}: {reason}"),
        }
        tally.count(&result);
        if tally.skipped > 0 {
            break;
        }
    }
    tally
}

fn nodes_behind_nat(seed: u64) -> usize {
    match seed % CONFIGURATIONS {
        5 => 1,
        6 => 2,
        _ => 0,
    }
}

fn one_seed(lab: &Lab, seed: u64, members: (usize, usize), behind_nat: usize, order: Order) -> Check {
    lab.needs_mount()?;
    let options = match order {
        Order::Mixed => "consistency=strict".to_owned(),
        Order::Turns | Order::Homes => format!("consistency=strict,{ASYNC}"),
    };
    let cluster = match behind_nat {
        0 => Cluster::on_hosts(lab, members, &options)?,
        _ => Cluster::with_nat(lab, members.0 - behind_nat, behind_nat, &options)?,
    };
    let outcome = run_with_faults(&cluster, seed, order);
    if outcome.is_err() {
        println!("    the end of each daemon's log:\n{}", cluster.log_tail());
    }
    outcome?;
    cluster.finish()
}

fn run_with_faults(cluster: &Cluster, seed: u64, order: Order) -> Check {
    let nodes = cluster.with_files();
    let shared = Shared::new(order, nodes);
    if order == Order::Homes {
        (0..nodes).try_for_each(|node| std::fs::create_dir(cluster.zone(0).join(format!("home-{node}"))))?;
    }
    let length = if nodes_behind_nat(seed) > 1 { FORWARDED_RUN } else { RUN };
    let events = schedule::schedule(seed, cluster.node_count(), length);
    let mut clients: Vec<Client<'_>> =
        (0..nodes * CLIENTS).map(|number| Client::new(number, cluster.zone(number % nodes), seed, &shared)).collect();
    let healed = std::thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(|| client.run());
        }
        let done = cluster.play(&events, length);
        shared.stop.store(true, Ordering::Relaxed);
        // Heal even after an error, or blocked clients would never return.
        let healed = cluster.heal();
        done.and(healed).map(|()| Instant::now())
    })?;
    let record: Vec<Operation> = clients.iter().flat_map(|client| client.record.iter().cloned()).collect();
    let keys: Vec<Key> = record.iter().map(|line| line.key).collect::<BTreeSet<_>>().into_iter().collect();
    for client in clients.iter_mut().take(nodes) {
        while !client.is_served() {
            ensure!(
                healed.elapsed() < LIVENESS,
                "node {} is not served {LIVENESS:?} after all healed",
                client.node(nodes)
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    let alive = healed.elapsed();
    std::thread::scope(|scope| {
        for client in clients.iter_mut().take(nodes) {
            scope.spawn(|| client.read_all(&keys));
        }
    });
    verify(&clients, &format!("seed {seed}: {} faults, all served {alive:.1?} after healing", events.len() / 2))?;
    cluster.agree(LIVENESS)
}

/// Checks the clients' history, and prints a summary that starts with `run`.
fn verify(clients: &[Client<'_>], run: &str) -> Check {
    let record: Vec<Operation> = clients.iter().flat_map(|client| client.record.iter().cloned()).collect();
    let indeterminate = record.iter().filter(|line| line.end == record::NEVER).count();
    let refused: usize = clients.iter().map(|client| client.refused).sum();
    let (key_count, wrong) = check::check(&record);
    println!("    {run}; {} calls on {key_count} keys, {indeterminate} indeterminate, {refused} refused", record.len());
    if let Some(first) = clients.iter().flat_map(|client| client.wrong.first()).next() {
        return Err(Stop::Failed(first.clone()));
    }
    for wrong in wrong.iter().skip(1) {
        println!("    {:?}: {}", wrong.key, wrong.why);
    }
    if let Some(first) = wrong.first() {
        return Err(Stop::Failed(format!("{} keys are not linearizable; {:?}: {}", wrong.len(), first.key, first.why)));
    }
    ensure!(record.len() > 500, "only {} calls completed", record.len());
    Ok(())
}
