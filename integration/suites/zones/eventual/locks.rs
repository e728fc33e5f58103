//! File locks while a member goes offline and returns.

use std::fs::File;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::fixture::{Member, converge, start};
use crate::zones::TIMEOUT;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// Returns the locked file, or `None` if somebody else holds the lock.
fn try_lock(member: &Member, name: &str) -> Check<Option<File>> {
    let file = File::open(member.path(name))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn await_lock(member: &Member, name: &str) -> Check<Option<File>> {
    let mut held = None;
    wait_until(&format!("{name} can be locked"), TIMEOUT, || {
        held = try_lock(member, name)?;
        Ok(held.is_some())
    })?;
    Ok(held)
}

/// Tries repeatedly, because a member that is offline for a moment grants any lock.
fn await_refusal(member: &Member, name: &str) -> Check {
    wait_until(&format!("the lock on {name} is refused"), TIMEOUT, || {
        member.sync()?;
        Ok(try_lock(member, name)?.is_none())
    })
}

pub fn across_switches(lab: &Lab) -> Check {
    let (cluster, [alice, bob, carol]) = start(lab)?;
    bob.run("touch early late foreign")?;
    converge(&[&alice, &bob, &carol])?;
    let (early, foreign) = (await_lock(&bob, "early")?, await_lock(&alice, "foreign")?);
    bob.sync()?;
    await_refusal(&alice, "early")?;
    await_refusal(&bob, "foreign")?;

    bob.disconnect()?;
    ensure!(try_lock(&bob, "early")?.is_none(), "a lock was lost when its member went offline");
    let Some(contested) = try_lock(&bob, "foreign")? else { fail!("another member's lock applies offline") };
    let late = await_lock(&bob, "late")?;
    ensure!(try_lock(&bob, "late")?.is_none(), "a lock was granted twice offline");

    bob.reconnect()?;
    for name in ["early", "late"] {
        ensure!(try_lock(&bob, name)?.is_none(), "the lock on {name} was lost when its member returned");
        await_refusal(&alice, name)?;
    }
    wait_until("the lock that both members took is lost", TIMEOUT, || Ok(contested.sync_all().is_err()))?;
    drop(contested);
    await_refusal(&bob, "foreign")?;
    drop((early, late, foreign));
    for name in ["early", "late", "foreign"] {
        await_lock(&carol, name)?;
    }
    converge(&[&alice, &bob, &carol])?;
    cluster.finish()
}
