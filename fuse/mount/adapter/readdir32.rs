//! Directory cookies and inode numbers that fit 32-bit programs without large file support (`-o readdir32`).
//!
//! An entry's position has 63 bits, and its cookie only 31. The top 30 bits of a position are its *bucket*. The last
//! entry of a bucket gets a cookie that means "after this bucket". The few other entries get an index into a table
//! of full positions, so that a listing can resume exactly, wherever it stopped.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::LazyLock;

use nexus_kernel::vfs::is_attached;
use nexus_kernel::{Error, FileId, Ino, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const BUCKET_SHIFT: u32 = 33;
/// Cookies below this mean the start and the dot entries, as positions do.
const FIRST_BUCKET: u64 = 3;
const FIRST_INDEX: u64 = FIRST_BUCKET + (1 << 30);
const INDEXES: u64 = (1 << 31) - FIRST_INDEX;
/// Most positions in one generation of the table. A directory of ten million entries needs about 47,000.
const GENERATION: usize = 1 << 16;

/// The first inode number that stands for a file outside the volume's own zone.
const NARROW: u64 = 1 << 31;
/// The bits of such a number that tell the files of one zone apart.
const INO_BITS: u32 = 24;

/// Translates between positions and cookies for one mount.
#[derive(Default)]
pub(crate) struct Cookies(Mutex<Table>);

/// The current generation and the one before it. Older indexes have expired.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Table {
    indexes: HashMap<u64, u64>,
    current: HashMap<u64, u64>,
    previous: HashMap<u64, u64>,
    next: u64,
}

impl Cookies {
    pub(super) fn save(&self) -> Table {
        self.0.lock().clone()
    }

    pub(super) fn restore(&self, saved: Table) {
        *self.0.lock() = saved;
    }

    /// The cookie of the entry at `position`, which is followed by the entry at `next`.
    pub(super) fn cookie(&self, position: u64, next: Option<u64>) -> u64 {
        let bucket = position >> BUCKET_SHIFT;
        if position < FIRST_BUCKET {
            return position;
        }
        if next.is_none_or(|next| next >> BUCKET_SHIFT != bucket) {
            return FIRST_BUCKET + bucket;
        }
        let table = &mut *self.0.lock();
        if table.current.len() >= GENERATION {
            table.previous = std::mem::take(&mut table.current);
            table.indexes.clear();
        }
        let index = *table.indexes.entry(position).or_insert_with(|| {
            table.next = (table.next + 1) % INDEXES;
            table.next
        });
        table.current.insert(index, position);
        FIRST_INDEX + index
    }

    /// The position after which a listing resumes. A cookie that has expired is an error, never a wrong listing.
    pub(super) fn position(&self, cookie: u64) -> Result<u64> {
        match cookie {
            ..FIRST_BUCKET => Ok(cookie),
            FIRST_BUCKET..FIRST_INDEX => Ok(((cookie - FIRST_BUCKET + 1) << BUCKET_SHIFT) - 1),
            _ => {
                let (table, index) = (self.0.lock(), cookie - FIRST_INDEX);
                table.current.get(&index).or(table.previous.get(&index)).copied().ok_or(Error::Invalid)
            }
        }
    }
}

/// Inode numbers for the files of one mount's snapshots, which have too many indexes for [`swap_ino`].
///
/// They are handed out in blocks from the 2^24 numbers above 2^31, which no zone uses. Once those are used up, further
/// files keep their wide numbers.
#[derive(Default)]
pub(crate) struct NarrowInos(Mutex<HashMap<u64, u64>>);

impl NarrowInos {
    pub(super) fn save(&self) -> Vec<(u64, u64)> {
        self.0.lock().clone().into_iter().collect()
    }

    pub(super) fn restore(&self, saved: Vec<(u64, u64)>) {
        self.0.lock().extend(saved);
    }

    /// The number that is shown for `file`. It stays the same for the life of the mount.
    pub(super) fn narrow(&self, file: FileId) -> u64 {
        const BLOCK: u64 = 256;
        let mut blocks = self.0.lock();
        let next = blocks.len() as u64;
        if next >= (1 << INO_BITS) / BLOCK && !blocks.contains_key(&(file.0 / BLOCK)) {
            return file.0;
        }
        NARROW + *blocks.entry(file.0 / BLOCK).or_insert(next) * BLOCK + file.0 % BLOCK
    }
}

/// The numbers that stand for inodes whose own are too large. A zone skips many numbers each time it is opened.
const SUBSTITUTES: Range<u64> = 1 << 30..NARROW;
/// Consecutive inodes get their substitutes in blocks of this many.
const SUBSTITUTE_BLOCK: u64 = 4096;

/// The substitutes of this process. All its mounts share them, so that they show the same numbers.
pub(crate) static SUBSTITUTE_INOS: LazyLock<SubstituteInos> = LazyLock::new(SubstituteInos::default);

/// Gives 32-bit numbers to the inodes that [`swap_ino`] has none for. Once 2^18 blocks are in use, further inodes keep
/// their wide numbers.
#[derive(Default)]
pub(crate) struct SubstituteInos(Mutex<Blocks>);

#[derive(Default)]
struct Blocks {
    /// The blocks of wide numbers, in the order of their substitutes.
    wide: Vec<u64>,
    positions: HashMap<u64, u64>,
}

impl SubstituteInos {
    /// The inode number that is shown for a node id.
    pub(super) fn narrow(&self, number: u64) -> u64 {
        let swapped = swap_ino(number);
        let is_swapped_in = swapped != number && u32::try_from(swapped).is_ok();
        if number < SUBSTITUTES.start || is_swapped_in || is_attached(FileId(number)) {
            return swapped;
        }
        let position = self.0.lock().position(number / SUBSTITUTE_BLOCK);
        position.map_or(swapped, |position| SUBSTITUTES.start + position * SUBSTITUTE_BLOCK + number % SUBSTITUTE_BLOCK)
    }

    /// The node id for which an inode number is shown.
    pub(crate) fn widen(&self, shown: u64) -> u64 {
        let position = SUBSTITUTES.contains(&shown).then(|| (shown - SUBSTITUTES.start) / SUBSTITUTE_BLOCK);
        let block = position.and_then(|position| self.0.lock().wide.get(position as usize).copied());
        block.map_or(swap_ino(shown), |block| block * SUBSTITUTE_BLOCK + shown % SUBSTITUTE_BLOCK)
    }

    pub(crate) fn save(&self) -> Vec<u64> {
        self.0.lock().wide.clone()
    }

    /// Takes over the substitutes of the previous daemon. None must have been given out yet.
    pub(crate) fn restore(&self, saved: &[u64]) {
        let mut blocks = self.0.lock();
        for block in saved {
            blocks.position(*block);
        }
    }
}

impl Blocks {
    /// Returns the position of a block, and adds the block if it is new and there is room.
    fn position(&mut self, block: u64) -> Option<u64> {
        let next = self.wide.len() as u64;
        let has_room = next < (SUBSTITUTES.end - SUBSTITUTES.start) / SUBSTITUTE_BLOCK;
        if has_room && !self.positions.contains_key(&block) {
            self.positions.insert(block, next);
            self.wide.push(block);
        }
        self.positions.get(&block).copied()
    }
}

/// Converts a node id to the inode number that is shown, or back: the function is its own inverse.
///
/// Node ids in zones have the zone's index above bit 48. The first 2^24 inodes of the first 127 zones swap places
/// with numbers from 2^31 up, which the volume itself reaches last. All other numbers stay as they are.
fn swap_ino(number: u64) -> u64 {
    let (node, zones) = (FileId(number), 1..NARROW >> INO_BITS);
    let zone = u64::from(node.zone().0);
    if zones.contains(&zone) && node.ino().0 >> INO_BITS == 0 {
        return NARROW | zone << INO_BITS | node.ino().0;
    }
    match number.checked_sub(NARROW).map(|rest| rest >> INO_BITS).filter(|zone| zones.contains(zone)) {
        Some(zone) => FileId::new(ZoneIndex(zone as u16), Ino(number % (1 << INO_BITS))).0,
        None => number,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_numbers_get_distinct_substitutes_that_survive_a_restart() {
        let in_zone = |ino| FileId::new(ZoneIndex(3), Ino(ino)).0;
        let numbers = [2, 1 << 30, NARROW | 3 << INO_BITS | 2, 1 << 40, (1 << 40) + 1, in_zone(2), in_zone(1 << 40)];
        let substitutes = SubstituteInos::default();
        let shown = numbers.map(|number| substitutes.narrow(number));
        assert!(shown.iter().all(|ino| u32::try_from(*ino).is_ok()), "{shown:?}");
        let restarted = SubstituteInos::default();
        restarted.restore(&substitutes.save());
        assert_eq!(shown.map(|ino| restarted.widen(ino)), numbers);
    }

    #[test]
    fn a_listing_resumes_exactly_after_every_entry() {
        let cookies = Cookies::default();
        let bucket = |number: u64| number << BUCKET_SHIFT;
        let last = i64::MAX as u64;
        let positions =
            [1, 2, 256, 257, bucket(1), bucket(7), bucket(7) + 256, bucket(8) - 1, bucket(8), last - 1, last];
        for (at, position) in positions.into_iter().enumerate() {
            let cookie = cookies.cookie(position, positions.get(at + 1).copied());
            assert!(cookie > 0 && i32::try_from(cookie).is_ok(), "{cookie}");
            let after = cookies.position(cookie).unwrap();
            let rest: Vec<u64> = positions.into_iter().filter(|position| *position > after).collect();
            assert_eq!(rest, positions[at + 1..]);
        }
    }

    #[test]
    fn the_table_is_bounded_and_an_expired_cookie_is_an_error() {
        let cookies = Cookies::default();
        let cookie = |position| cookies.cookie(position, Some(position + 1));
        let first = cookie(256);
        assert_eq!(cookie(256), first);
        (0..GENERATION as u64).for_each(|step| _ = cookie(512 + step));
        assert_eq!(cookies.position(first), Ok(256));
        (0..GENERATION as u64).for_each(|step| _ = cookie((1 << 20) + step));
        assert_eq!(cookies.position(first), Err(Error::Invalid));
    }

    #[test]
    fn inode_numbers_of_snapshots_are_distinct_and_fit_until_they_run_out() {
        let inos = NarrowInos::default();
        let shown = |view, ino| inos.narrow(FileId::new(ZoneIndex(view), Ino(ino)));
        let first = [shown(0x4000, 5), shown(0x4000, 6), shown(0x4001, 5)];
        assert_eq!(first, [NARROW + 5, NARROW + 6, NARROW + 256 + 5]);
        let last = (2..1 << 16).map(|block| shown(0x4002, block * 256 + 255)).max();
        assert_eq!(last, Some(swap_ino(FileId::new(ZoneIndex(1), Ino(0)).0) - 1));
        assert!(shown(0x4003, 5) > u64::from(u32::MAX) && shown(0x4000, 5) == NARROW + 5);
    }

    #[test]
    fn inode_numbers_of_zones_fit_and_convert_back() {
        let node = |zone, ino| FileId::new(ZoneIndex(zone), Ino(ino)).0;
        for number in [node(0, 1), node(0, (1 << 31) - 1), node(1, 1), node(127, (1 << 24) - 1)] {
            assert!(u32::try_from(swap_ino(number)).is_ok(), "{number:x}");
        }
        for number in [node(0, 5), node(0, 1 << 31), node(0, 0x8100_0005), node(1, 5), node(1, 1 << 24), node(128, 5)] {
            assert_eq!(swap_ino(swap_ino(number)), number);
        }
    }
}
