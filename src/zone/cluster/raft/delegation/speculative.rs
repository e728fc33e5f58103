//! [`SpeculativeState`]: the effects of acknowledged but uncommitted commands, overlaid on the zone's state.
//!
//! There are two layers: the open layer holds changes not yet proposed, and the in-flight layer those being proposed.
//! The in-flight layer is dropped once all its commands are applied. Overlaying a layer on a state that already
//! includes it changes nothing, so readers cannot tell how much of it has been applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::{self, Inode, Usage, ZoneInfo, keys};
use nexus_kernel::ports::metastore::{PendingWrites, Visitor};
use nexus_kernel::query::overlay::{self, Direction};
use nexus_kernel::{Ino, MetaRead, Result, Table};
use parking_lot::RwLock;

use crate::replica::MemTable;

/// Changes that the zone's state does not include yet.
#[derive(Default)]
pub(crate) struct SpeculativeState {
    layers: RwLock<Layers>,
    /// Whether there are any changes, readable without the lock.
    is_some: AtomicBool,
}

#[derive(Default)]
struct Layers {
    open: MemTable,
    in_flight: Option<Arc<MemTable>>,
}

impl Layers {
    fn get(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        self.open.get(table, key).or_else(|| self.in_flight.as_ref()?.get(table, key))
    }
}

impl SpeculativeState {
    /// Whether there are no speculative changes.
    pub(crate) fn is_clean(&self) -> bool {
        !self.is_some.load(Ordering::SeqCst)
    }

    /// The changes in both layers.
    pub(crate) fn pending_writes(&self) -> PendingWrites {
        let mut pending = PendingWrites::default();
        if !self.is_clean() {
            let layers = self.layers.read_recursive();
            for layer in std::iter::once(&layers.open).chain(layers.in_flight.as_deref()) {
                pending.records += layer.len() as u64;
                pending.bytes += layer.bytes();
            }
        }
        pending
    }

    /// Runs `read` on the state overlaid with the speculative changes. `on` runs its argument in a read transaction.
    pub(super) fn read(
        &self,
        on: impl FnOnce(&mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()>,
        read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>,
    ) -> Result<()> {
        if self.is_clean() {
            return on(read);
        }
        // Lock the layers before the transaction begins, so that it includes any layer that has been dropped. The lock
        // is recursive because `read` may look up an inode separately.
        let layers = self.layers.read_recursive();
        on(&mut |state| read(&Overlay { state, layers: &layers }))
    }

    /// The speculative change of a key, if there is one.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        if self.is_clean() { None } else { self.layers.read_recursive().get(table, key).cloned() }
    }

    /// Adds the writes of an executed command to the open layer.
    pub(super) fn take(&self, applied: Applied) {
        let mut layers = self.layers.write();
        for (table, key, change) in applied.writes {
            layers.open.insert(table, &key, change);
        }
        self.is_some.store(true, Ordering::SeqCst);
    }

    /// Turns the open layer into the in-flight layer.
    pub(super) fn start_round(&self) {
        let mut layers = self.layers.write();
        debug_assert!(layers.in_flight.is_none());
        layers.in_flight = Some(Arc::new(std::mem::take(&mut layers.open)));
    }

    /// Drops the in-flight layer, once it is applied or abandoned.
    pub(super) fn finish_round(&self) {
        let mut layers = self.layers.write();
        let gone = layers.in_flight.take();
        self.is_some.store(!layers.open.is_empty(), Ordering::SeqCst);
        drop(layers);
        drop(gone);
    }

    /// Drops both layers.
    pub(super) fn discard(&self) {
        *self.layers.write() = Layers::default();
        self.is_some.store(false, Ordering::SeqCst);
    }
}

/// A state overlaid with speculative changes.
struct Overlay<'a> {
    state: &'a dyn MetaRead,
    layers: &'a Layers,
}

impl MetaRead for Overlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        match self.layers.get(table, key) {
            Some(change) => Ok(change.clone()),
            None => self.state.get(table, key),
        }
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let below = |visit: &mut Visitor<'_>| self.state.scan(table, start, end, visit);
        let middle = |visit: &mut Visitor<'_>| match &self.layers.in_flight {
            Some(in_flight) => overlay::merge(in_flight.range(table, start, end), Direction::Forward, below, visit),
            None => below(visit),
        };
        overlay::merge(self.layers.open.range(table, start, end), Direction::Forward, middle, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let below = |visit: &mut Visitor<'_>| self.state.scan_back(table, start, end, visit);
        let middle = |visit: &mut Visitor<'_>| match &self.layers.in_flight {
            Some(in_flight) => {
                overlay::merge(in_flight.range(table, start, end).rev(), Direction::Backward, below, visit)
            }
            None => below(visit),
        };
        overlay::merge(self.layers.open.range(table, start, end).rev(), Direction::Backward, middle, visit)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.layers.get(Table::Inode, &keys::ino(ino)) {
            Some(change) => change.as_ref().map(|bytes| model::decode("inode", bytes)).transpose(),
            None => self.state.inode(ino),
        }
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        self.state.zone_info()
    }

    fn usage(&self) -> Result<Usage> {
        let below = self.state.usage()?;
        match self.layers.get(Table::Sys, &keys::sys(Usage::KEY)) {
            // Inode numbers are reserved through Raft, bypassing the speculative state.
            Some(Some(bytes)) => {
                let usage: Usage = model::decode("usage", bytes)?;
                Ok(Usage { next_ino: usage.next_ino.max(below.next_ino), ..usage })
            }
            _ => Ok(below),
        }
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use nexus_drivers::metastore::MemoryMetastore;
    use nexus_kernel::command::{NewKind, SmallBytes};
    use nexus_kernel::ports::content::NoContent;
    use nexus_kernel::ports::direct_zone::DirectZone;
    use nexus_kernel::{Command, Timestamp, Zone, machine};

    use super::*;
    use crate::testing::Ticks;

    fn zone() -> DirectZone {
        let now = Timestamp::default();
        let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now };
        let metastore = Arc::new(MemoryMetastore::new());
        DirectZone::open_or_format_as(metastore, Arc::new(NoContent), Arc::new(Ticks::default()), &format).unwrap()
    }

    fn command(zone: &DirectZone, random: &mut Rng) -> Command {
        let mut name = || SmallBytes::from([b'a' + random.u8(..6)]);
        let (parent, name, new_name, now) = (Ino::ROOT, name(), name(), Timestamp::default());
        match random.u64(..4) {
            0 => Command::Unlink { parent, name, keep: false, now },
            1 => {
                let (new_parent, mode) = (parent, nexus_kernel::command::RenameMode::Replace);
                Command::Rename { parent, name, new_parent, new_name, mode, whiteout: None, keep: false, now }
            }
            _ => {
                let (ino, kind) = (zone.allocate_ino().unwrap(), NewKind::Regular);
                Command::Create { parent, name, ino, kind, mode: 0o644, umask: 0, uid: 0, gid: 0, now }
            }
        }
    }

    /// All entries of the root, forwards and backwards, each with its inode.
    fn listed(state: &dyn MetaRead) -> Vec<(Vec<u8>, Option<Inode>)> {
        let (start, end) = keys::prefix(Ino::ROOT.0);
        let mut found = Vec::new();
        let mut note = |_: &[u8], value: &[u8]| {
            let dentry: model::Dentry = model::decode("dentry", value).unwrap();
            found.push((dentry.name.to_vec(), state.inode(dentry.ino).unwrap()));
            std::ops::ControlFlow::Continue(())
        };
        state.scan(Table::Dentry, &start, &end, &mut note).unwrap();
        state.scan_back(Table::Dentry, &start, &end, &mut note).unwrap();
        found
    }

    /// Commands are speculated, proposed and applied one by one. At every step, readers see the effect of all of them,
    /// and each speculative result equals the committed one.
    #[test]
    fn speculative_reads_match_the_committed_state() {
        for seed in 1..=30 {
            println!("seed {seed}");
            let (mut random, behind, model, speculative) =
                (Rng::with_seed(seed), zone(), zone(), SpeculativeState::default());
            let (mut open, mut in_flight) = (Vec::new(), std::collections::VecDeque::new());
            for _ in 0..300 {
                match random.u64(..6) {
                    0 if in_flight.is_empty() && !open.is_empty() => {
                        speculative.start_round();
                        in_flight.extend(std::mem::take(&mut open));
                    }
                    1 | 2 if !in_flight.is_empty() => {
                        let (command, answer) = in_flight.pop_front().unwrap();
                        assert_eq!(behind.propose(&command), answer);
                        if in_flight.is_empty() {
                            speculative.finish_round();
                        }
                    }
                    _ => {
                        let command = command(&model, &mut random);
                        let mut speculated = None;
                        let on = |read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>| behind.read(read);
                        let read = &mut |state: &dyn MetaRead| {
                            speculated = Some(machine::apply(state, &command));
                            Ok(())
                        };
                        speculative.read(on, read).unwrap();
                        let answer = speculated.unwrap().map(|applied| {
                            let outcome = applied.outcome.clone();
                            speculative.take(applied);
                            outcome
                        });
                        assert_eq!(answer, model.propose(&command));
                        if answer.is_ok() {
                            open.push((command, answer));
                        }
                    }
                }
                let (mut seen, mut expected) = (Vec::new(), Vec::new());
                let on = |read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>| behind.read(read);
                let read = &mut |state: &dyn MetaRead| {
                    seen = listed(state);
                    Ok(())
                };
                speculative.read(on, read).unwrap();
                let read = &mut |state: &dyn MetaRead| {
                    expected = listed(state);
                    Ok(())
                };
                model.read(read).unwrap();
                assert_eq!(seen, expected);
                assert_eq!(speculative.is_clean(), open.is_empty() && in_flight.is_empty());
            }
        }
    }
}
