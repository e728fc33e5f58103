//! Scans a stored layer of changes merged with the state below it.
//!
//! Both are scanned with callbacks, so one of them has to be buffered. The layer is read in pages that start small,
//! because most scans stop after a record or two.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::error::Result;
use crate::ports::metastore::{Key, MetaRead, Table, TryVisitor, Visitor};
use crate::query::overlay::{self, Direction};

const FIRST_PAGE_KEYS: usize = 4;
const MAX_PAGE_KEYS: usize = 1024;

/// A layer's changes to the first keys of a range.
#[derive(Default)]
pub(super) struct Page {
    /// The keys and their values, in the order of the scan. `None` hides the key.
    pub changes: Vec<(Key, Option<Bytes>)>,
    /// The first key that the page does not cover, if the layer has more.
    pub next: Option<Key>,
}

/// Scans `[start, end)`. `read_page` gets a range and the number of keys wanted.
pub(super) fn scan_layered(
    below: &dyn MetaRead,
    (table, direction): (Table, Direction),
    (start, end): (&[u8], &[u8]),
    read_page: impl Fn(&[u8], &[u8], usize) -> Result<Page>,
    visit: &mut Visitor<'_>,
) -> Result<()> {
    let (mut start, mut end, mut limit) = (Key::from(start), Key::from(end), FIRST_PAGE_KEYS);
    while start < end {
        let Page { changes, next } = read_page(&start, &end, limit)?;
        let boundary = next.map(|mut key| {
            if direction == Direction::Backward {
                key.push(0);
            }
            key
        });
        let (from, to) = match direction {
            Direction::Forward => (&start, boundary.as_ref().unwrap_or(&end)),
            Direction::Backward => (boundary.as_ref().unwrap_or(&start), &end),
        };
        let mut flow = ControlFlow::Continue(());
        let own = changes.iter().map(|(key, value)| (key.as_slice(), value));
        overlay::merge(
            own,
            direction,
            |visit| scan(below, (table, direction), (from, to), visit),
            &mut |key, value| {
                flow = visit(key, value);
                flow
            },
        )?;
        match (boundary, direction) {
            (Some(key), Direction::Forward) if flow.is_continue() => start = key,
            (Some(key), Direction::Backward) if flow.is_continue() => end = key,
            _ => break,
        }
        limit = (limit * 4).min(MAX_PAGE_KEYS);
    }
    Ok(())
}

fn scan(
    state: &dyn MetaRead,
    (table, direction): (Table, Direction),
    (start, end): (&[u8], &[u8]),
    visit: &mut Visitor<'_>,
) -> Result<()> {
    match direction {
        Direction::Forward => state.scan(table, start, end, visit),
        Direction::Backward => state.scan_back(table, start, end, visit),
    }
}

/// Scans the `sys` table in either direction with a fallible visitor.
pub(super) fn try_scan_sys(
    state: &dyn MetaRead,
    direction: Direction,
    range: (&[u8], &[u8]),
    visit: &mut TryVisitor<'_>,
) -> Result<()> {
    let mut failed = Ok(());
    scan(state, (Table::Sys, direction), range, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failed = Err(error);
            ControlFlow::Break(())
        })
    })?;
    failed
}
