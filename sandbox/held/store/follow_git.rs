//! Keeps the owner's git in step with what a run's git does to held files, while the run goes on.
//!
//! After the run's `git pull` or `git switch`, the owner has the new `HEAD` but the old settings, and `git commit -a` would
//! revert them. So the safe changes of a checkout are applied, and the other committed files are
//! [flagged](crate::committed).

use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::{Error, Result};

use super::HeldStore;
use super::running::read_tips;
use crate::overlay::Overlay;
use crate::safe::provenance::HEAD;

/// How often work is tried again that git's lock, or a program that uses the overlay, has held up.
const INTERVAL: Duration = Duration::from_millis(500);

/// What the run's last git command has left to do.
#[derive(Default)]
struct Due {
    flags: bool,
    checkout: bool,
}

/// Starts a thread that ends with the overlay.
pub(super) fn follow(store: Weak<HeldStore>, overlay: Weak<Overlay>) -> Result<()> {
    let work = move || {
        let mut due = Due::default();
        while let Some(signal) = overlay.upgrade().map(|overlay| overlay.git_changed.clone()) {
            let has_changed = signal.take_within(INTERVAL);
            let (Some(store), Some(overlay)) = (store.upgrade(), overlay.upgrade()) else { return };
            if has_changed {
                due = Due { flags: true, checkout: true };
            }
            if let Err(error) = catch_up(&store, &overlay, &mut due, has_changed) {
                tracing::warn!("cannot follow a checkout before its run ends: {error}");
                due = Due::default();
            }
        }
    };
    let spawned = std::thread::Builder::new().name("held-git".into()).spawn(work);
    spawned.map(drop).map_err(|error| Error::from_io("start a thread", &error))
}

fn catch_up(store: &HeldStore, overlay: &Overlay, due: &mut Due, is_git_active: bool) -> Result<()> {
    if !(due.flags || due.checkout) || !overlay.has_held_working_files() {
        *due = Due::default();
        return Ok(());
    }
    let run = overlay.project.origin.run;
    if due.flags {
        due.flags = store.lock()?.flag_running(run) == Err(Error::Exists);
    }
    // Settling makes the overlay anew, which must not happen under a git that is still at work.
    if is_git_active || !due.checkout || !overlay.enter().is_ok_and(|_turn| overlay.is_at_rest()) {
        return Ok(());
    }
    due.checkout = false;
    let (_, tips) = read_tips(&overlay.project)?;
    let mut store = store.lock()?;
    let has_moved = store.record(run)?.checked_out.as_ref() != tips.get(HEAD);
    if has_moved { store.settle_running(run, None) } else { Ok(()) }
}
