//! Passes an admin's grants to a run, which polls for them, and waits until they are in effect.

use std::collections::HashMap;
use std::time::Duration;

use nexus_control::{Granted, PortGrant, PortOutcome};
use nexus_errors::{CodedResult, error};

use super::{Active, Context, Runs};

/// How long a run may take to apply a grant.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most hosts that can be allowed while a run goes on.
const MAX_ALLOWED: usize = 1024;

/// Notes what a run has applied, and returns what it has been granted.
pub(super) fn poll(runs: &Runs, number: u64, applied: usize, outcomes: Vec<PortOutcome>) -> Granted {
    let mut active = runs.active.lock();
    let Some(run) = active.get_mut(&number) else { return Granted::default() };
    run.applied = applied;
    for outcome in outcomes {
        if let Some(awaited) = run.ports.get_mut(&outcome.port) {
            *awaited = Some(outcome);
        }
    }
    runs.applied.notify_all();
    let pending = run.ports.iter().filter(|(_, outcome)| outcome.is_none());
    Granted { hosts: run.allowed.clone().unwrap_or_default(), ports: pending.map(|(port, _)| *port).collect() }
}

pub(super) fn allow_hosts(context: &Context<'_>, number: u64, hosts: Vec<String>) -> CodedResult<()> {
    let runs = context.runs;
    runs.ledger.get(number)?;
    let mut active = runs.active.lock();
    let run = active.get_mut(&number).ok_or_else(|| error!(InvalidState, "run {number} has ended"))?;
    let allowed = run.allowed.as_mut().ok_or_else(|| error!(InvalidState, "run {number} has an open network"))?;
    if allowed.len() + hosts.len() > MAX_ALLOWED {
        return Err(error!(LimitExceeded, "at most {MAX_ALLOWED} hosts can be added to a run"));
    }
    allowed.extend(hosts);
    let count = allowed.len();
    let is_pending = |active: &mut HashMap<u64, Active>| active.get(&number).is_some_and(|run| run.applied < count);
    runs.applied.wait_while_for(&mut active, is_pending, APPLY_TIMEOUT);
    match active.get(&number) {
        Some(run) if run.applied >= count => Ok(()),
        Some(_) => Err(error!(Unavailable, "run {number} has not applied the hosts yet").hint("it may be suspended")),
        None => Err(error!(InvalidState, "run {number} has ended")),
    }
}

pub(super) fn allow_port(context: &Context<'_>, number: u64, port: PortGrant) -> CodedResult<()> {
    let runs = context.runs;
    runs.ledger.get(number)?;
    let ended = || error!(InvalidState, "run {number} has ended");
    let mut active = runs.active.lock();
    let run = active.get_mut(&number).ok_or_else(ended)?;
    if run.allowed.is_none() {
        return Err(error!(InvalidState, "run {number} has an open network"));
    }
    if run.ports.contains_key(&port) {
        return Err(error!(InvalidState, "another command is granting this port to run {number}"));
    }
    run.ports.insert(port, None);
    let is_pending =
        |active: &mut HashMap<u64, Active>| active.get(&number).is_some_and(|run| run.ports.get(&port) == Some(&None));
    runs.applied.wait_while_for(&mut active, is_pending, APPLY_TIMEOUT);
    match active.get_mut(&number).ok_or_else(ended)?.ports.remove(&port).flatten() {
        Some(PortOutcome { error: None, .. }) => Ok(()),
        Some(PortOutcome { error: Some(problem), .. }) => Err(error!(InvalidState, "{problem}")),
        None => Err(error!(Unavailable, "run {number} has not confirmed the port").hint("it may be suspended")),
    }
}
