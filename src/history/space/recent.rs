//! Keeps the last measurement of each zone's snapshots, so that `status` and `snapshot ls` need not read all history.
//!
//! Any write can change which snapshot alone has a byte, so the sizes cannot be kept as running totals. A small history
//! is measured whenever somebody asks. A large one is measured in the background, and its figures come with their age.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::Result;
use nexus_kernel::model::HistoryHead;

use super::{measure, recounted_bytes};
use crate::catalog::{Catalog, Timeline};
use crate::measurements::Measurement;

/// The shortest pause between two measurements in the background.
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause is at least this many times as long as the measurement, which bounds its share of a core.
const PAUSE_FACTOR: u32 = 100;

/// How new a measurement must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// It is made now, whatever that costs.
    Current,
    /// The last one will do if the history is large.
    Recent,
}

/// Returns the sizes of a zone or branch whose name index is complete.
pub(super) fn measurement(
    catalog: &Catalog,
    timeline: &Timeline,
    freshness: Freshness,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Arc<Measurement>> {
    if freshness == Freshness::Recent
        && let Some(last) = catalog.measurements.last(timeline.id).filter(|last| last.is_large())
    {
        return Ok(last);
    }
    let began = Instant::now();
    let position = timeline.zone.stats()?.last;
    let sizes = measure(timeline, &|_| true, go_on)?;
    let recounted_bytes = recounted_bytes(timeline, go_on)?;
    let is_partial = !go_on();
    let measured = Arc::new(Measurement {
        held_bytes: sizes.newest.values().sum(),
        exclusive_bytes: sizes.exclusive,
        recounted_bytes,
        records: sizes.records,
        is_partial,
        position,
        began,
        took: began.elapsed(),
    });
    if !is_partial {
        catalog.measurements.insert(timeline.id, measured.clone());
    }
    Ok(measured)
}

/// Measures again if the zone has changed, and the pause after the last measurement is over.
pub(crate) fn refresh_if_due(
    catalog: &Catalog,
    timeline: &Timeline,
    head: HistoryHead,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<()> {
    if head.snapshots == 0 {
        catalog.measurements.retain(|of| of != timeline.id);
        return Ok(());
    }
    if let Some(last) = catalog.measurements.last(timeline.id)
        && (last.began.elapsed() < INTERVAL.max(last.took * PAUSE_FACTOR)
            || last.position == timeline.zone.stats()?.last)
    {
        return Ok(());
    }
    if catalog.build_index(timeline, &mut || false)? {
        measurement(catalog, timeline, Freshness::Current, go_on)?;
    }
    Ok(())
}
