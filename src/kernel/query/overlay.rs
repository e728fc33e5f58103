//! Merges uncommitted changes into a scan of the underlying state, in either direction.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::error::Result;
use crate::ports::metastore::Visitor;

/// The order of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Backward,
}

impl Direction {
    fn is_before(self, a: &[u8], b: &[u8]) -> bool {
        match self {
            Direction::Forward => a < b,
            Direction::Backward => a > b,
        }
    }
}

/// Visits the puts and deletes in `own` merged with the scan `base`. Both must cover the same range in `direction`. An
/// entry in `own` hides the base's value for that key.
pub fn merge<'a>(
    own: impl Iterator<Item = (&'a [u8], &'a Option<Bytes>)>,
    direction: Direction,
    base: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
    visit: &mut Visitor<'_>,
) -> Result<()> {
    let mut own = own.peekable();
    if own.peek().is_none() {
        return base(visit);
    }
    let mut flow = ControlFlow::Continue(());
    base(&mut |key, value| {
        while let Some((own_key, own_value)) = own.next_if(|(k, _)| direction.is_before(k, key)) {
            flow = show(own_key, own_value, visit);
            if flow.is_break() {
                return flow;
            }
        }
        flow = match own.next_if(|(k, _)| *k == key) {
            Some((_, own_value)) => show(key, own_value, visit),
            None => visit(key, value),
        };
        flow
    })?;
    while flow.is_continue()
        && let Some((key, value)) = own.next()
    {
        flow = show(key, value, visit);
    }
    Ok(())
}

/// Like [`merge`], for changes in ascending order whatever the direction. Adds the deletes that it passes to `tombstones`.
pub fn merge_counting<'a>(
    own: impl DoubleEndedIterator<Item = (&'a [u8], &'a Option<Bytes>)>,
    direction: Direction,
    tombstones: &Cell<usize>,
    base: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
    visit: &mut Visitor<'_>,
) -> Result<()> {
    let own = own.inspect(|(_, change)| tombstones.set(tombstones.get() + usize::from(change.is_none())));
    match direction {
        Direction::Forward => merge(own, direction, base, visit),
        Direction::Backward => merge(own.rev(), direction, base, visit),
    }
}

fn show(key: &[u8], value: &Option<Bytes>, visit: &mut Visitor<'_>) -> ControlFlow<()> {
    value.as_ref().map_or(ControlFlow::Continue(()), |value| visit(key, value))
}
