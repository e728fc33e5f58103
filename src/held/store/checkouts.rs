//! Settles an overlay soon after a checkout.
//!
//! After the run's `git switch`, the owner has the new `HEAD` but the old settings, and `git commit -a` would revert them.

use std::sync::Weak;
use std::time::Duration;

use nexus_kernel::{Error, Result};

use super::HeldStore;
use super::running::read_tips;
use crate::overlay::Overlay;
use crate::safe::provenance::HEAD;

const INTERVAL: Duration = Duration::from_millis(500);
/// How long after a file's change git may take to move `HEAD`.
const MAX_CHECKOUT_TIME: Duration = Duration::from_secs(30);

/// Starts a thread that ends with the overlay.
pub(super) fn follow(store: Weak<HeldStore>, overlay: Weak<Overlay>) -> Result<()> {
    let work = move || loop {
        std::thread::sleep(INTERVAL);
        let (Some(store), Some(overlay)) = (store.upgrade(), overlay.upgrade()) else { return };
        if let Err(error) = settle_checkout(&store, &overlay) {
            tracing::warn!("cannot apply a checkout before its run ends: {error}");
            *overlay.work_tree_changed.lock() = None;
        }
    };
    let spawned = std::thread::Builder::new().name("held-checkouts".into()).spawn(work);
    spawned.map(drop).map_err(|error| Error::from_io("start a thread", &error))
}

fn settle_checkout(store: &HeldStore, overlay: &Overlay) -> Result<()> {
    let Some(changed) = *overlay.work_tree_changed.lock() else { return Ok(()) };
    if changed.elapsed() < INTERVAL || !overlay.enter().is_ok_and(|_turn| overlay.is_at_rest()) {
        return Ok(());
    }
    let run = overlay.project.origin.run;
    let (_, tips) = read_tips(&overlay.project)?;
    let mut store = store.lock()?;
    let has_moved = store.record(run)?.checked_out.as_ref() != tips.get(HEAD);
    if has_moved || changed.elapsed() > MAX_CHECKOUT_TIME {
        overlay.work_tree_changed.lock().take_if(|last| *last == changed);
    }
    if has_moved { store.settle_running(run, None) } else { Ok(()) }
}
