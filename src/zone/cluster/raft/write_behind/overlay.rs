//! [`OverlayState`]: a zone's state overlaid with this node's buffered writes.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::model::{self, Extent, Inode, Usage, ZoneInfo, keys};
use nexus_kernel::ports::metastore::Visitor;
use nexus_kernel::{Error, Ino, MetaRead, Result, Table};

use super::Layers;
use super::dirty_extents::DirtyExtents;

/// Applies the layers to inode reads and to extent scans within one file. All other reads go straight to the state.
pub(crate) struct OverlayState<'a> {
    /// The underlying state.
    pub state: &'a dyn MetaRead,
    /// Returns a file's layers.
    pub layers: &'a dyn Fn(Ino) -> Layers,
}

impl OverlayState<'_> {
    /// Runs `read` on the state overlaid with the layers of the file that `range` belongs to.
    fn within(&self, range: Range, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        over(self.state, &(self.layers)(range.ino), range, read)
    }
}

/// Runs `read` on a state overlaid with `layers`, oldest first.
fn over(
    below: &dyn MetaRead,
    layers: &[Arc<DirtyExtents>],
    range: Range,
    read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>,
) -> Result<()> {
    match layers {
        [] => read(below),
        [layer, above @ ..] => over(&LayerOverlay { below, layer, range }, above, range, read),
    }
}

impl MetaRead for OverlayState<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.state.get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        match Range::of(table, start, end) {
            Some(range) => self.within(range, &mut |state| state.scan(table, start, end, visit)),
            None => self.state.scan(table, start, end, visit),
        }
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        match Range::of(table, start, end) {
            Some(range) => self.within(range, &mut |state| state.scan_back(table, start, end, visit)),
            None => self.state.scan_back(table, start, end, visit),
        }
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        let layers = (self.layers)(ino);
        Ok(self.state.inode(ino)?.map(|inode| layers.iter().fold(inode, |inode, layer| layer.over(inode))))
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        self.state.zone_info()
    }

    fn usage(&self) -> Result<Usage> {
        self.state.usage()
    }
}

/// A range of offsets in one file.
#[derive(Clone, Copy)]
struct Range {
    ino: Ino,
    from: u64,
    to: u64,
}

impl Range {
    /// The range between two keys, if both are extent keys of one file.
    fn of(table: Table, start: &[u8], end: &[u8]) -> Option<Range> {
        let place = |key: &[u8]| match key.len() {
            8 => keys::parse_one(key).ok().map(|ino| (ino, 0)),
            _ => keys::parse_pair(key).ok(),
        };
        let ((ino, from), (end_ino, end)) = (place(start)?, place(end)?);
        let to = match end {
            _ if table != Table::Extent => return None,
            end if end_ino == ino => end,
            0 if end_ino == ino + 1 => u64::MAX,
            _ => return None,
        };
        Some(Range { ino: Ino(ino), from, to })
    }

    fn has(&self, at: u64) -> bool {
        (self.from..self.to).contains(&at)
    }
}

/// One file's extents, overlaid with one layer.
struct LayerOverlay<'a> {
    below: &'a dyn MetaRead,
    layer: &'a DirtyExtents,
    range: Range,
}

fn parse(key: &[u8], value: &[u8]) -> Result<(u64, Extent)> {
    let (_, at) = keys::parse_pair(key)?;
    let extent: Extent = model::decode("extent", value)?;
    match at.checked_add(extent.len) {
        Some(_) => Ok((at, extent)),
        None => Err(Error::Corrupt(format!("extent at {at} has an impossible length of {}", extent.len))),
    }
}

/// Passes extents to a visitor until it stops or an error occurs.
struct Emitter<'a, 'v> {
    ino: Ino,
    visit: &'a mut Visitor<'v>,
    flow: ControlFlow<()>,
    failed: Result<()>,
}

impl Emitter<'_, '_> {
    fn one(&mut self, at: u64, extent: Extent) {
        if self.flow.is_break() {
            return;
        }
        match model::encode(&extent) {
            Ok(value) => self.flow = (self.visit)(&keys::extent(self.ino, at), &value),
            Err(error) => (self.flow, self.failed) = (ControlFlow::Break(()), Err(error)),
        }
    }

    /// Decodes a lower extent and passes it to `emit`.
    fn take(&mut self, key: &[u8], value: &[u8], emit: impl FnOnce(&mut Self, u64, Extent)) -> ControlFlow<()> {
        match parse(key, value) {
            Ok((at, extent)) => emit(self, at, extent),
            Err(error) => (self.flow, self.failed) = (ControlFlow::Break(()), Err(error)),
        }
        self.flow
    }
}

impl LayerOverlay<'_> {
    /// Visits the last lower extent that starts before the range, since it may reach into it.
    fn before(&self, take: &mut Visitor<'_>) -> Result<()> {
        let (start, end) = (keys::extent(self.range.ino, 0), keys::extent(self.range.ino, self.range.from));
        self.below.scan_back(Table::Extent, &start, &end, &mut |key, value| {
            let _ = take(key, value);
            ControlFlow::Break(())
        })
    }

    fn emit<'a, 'v>(&self, visit: &'a mut Visitor<'v>) -> Emitter<'a, 'v> {
        Emitter { ino: self.range.ino, visit, flow: ControlFlow::Continue(()), failed: Ok(()) }
    }
}

impl MetaRead for LayerOverlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.below.get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let Some(range) = Range::of(table, start, end) else { return self.below.scan(table, start, end, visit) };
        let this = LayerOverlay { range, ..*self };
        let mut own = this.layer.runs(range.from, range.to).peekable();
        let mut emit = this.emit(visit);
        let mut parts = |emit: &mut Emitter<'_, '_>, at: u64, extent: Extent| {
            for (at, part) in this.layer.uncovered(at, extent).into_iter().filter(|(at, _)| range.has(*at)) {
                while let Some((start, run)) = own.next_if(|(start, _)| *start < at) {
                    emit.one(start, run);
                }
                emit.one(at, part);
            }
        };
        this.before(&mut |key, value| emit.take(key, value, &mut parts))?;
        if emit.flow.is_continue() {
            this.below.scan(table, start, end, &mut |key, value| emit.take(key, value, &mut parts))?;
        }
        own.for_each(|(start, run)| emit.one(start, run));
        emit.failed
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let Some(range) = Range::of(table, start, end) else { return self.below.scan_back(table, start, end, visit) };
        let this = LayerOverlay { range, ..*self };
        let mut own = this.layer.runs(range.from, range.to).rev().peekable();
        let mut emit = this.emit(visit);
        let mut parts = |emit: &mut Emitter<'_, '_>, at: u64, extent: Extent| {
            for (at, part) in this.layer.uncovered(at, extent).into_iter().rev().filter(|(at, _)| range.has(*at)) {
                while let Some((start, run)) = own.next_if(|(start, _)| *start > at) {
                    emit.one(start, run);
                }
                emit.one(at, part);
            }
        };
        this.below.scan_back(table, start, end, &mut |key, value| emit.take(key, value, &mut parts))?;
        if emit.flow.is_continue() {
            this.before(&mut |key, value| emit.take(key, value, &mut parts))?;
        }
        own.for_each(|(start, run)| emit.one(start, run));
        emit.failed
    }
}
