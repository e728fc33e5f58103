//! FUSE lookup counts: how many references Linux holds to each inode.
//!
//! Each reply that returns an inode adds one, and FORGET subtracts a number. A FORGET can arrive after newer lookups.
//! Only at zero does Linux hold nothing of the inode: no dentry, descriptor, working directory or mapping.
//!
//! Linux may hold millions of inodes with nearby numbers, so a count is one byte in a block of consecutive inodes. The
//! few large counts are kept in a separate map.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use parking_lot::Mutex;

/// Inodes per block.
const BLOCK: u64 = 64;
/// Marks a count that is stored in `Shard::large`.
const LARGE: u8 = u8::MAX;
/// The number of independently locked shards.
const SHARDS: usize = 64;

/// The counts of one mount.
pub(crate) struct LookupCounts {
    shards: Vec<Mutex<Shard>>,
}

#[derive(Default)]
struct Shard {
    blocks: HashMap<u64, Block, BuildHasherDefault<Spread>>,
    large: HashMap<u64, u64, BuildHasherDefault<Spread>>,
}

struct Block {
    /// The number of non-zero counts.
    used: u8,
    counts: [u8; BLOCK as usize],
    /// One bit per inode whose attributes were invalidated and have not been sent since.
    dropped: u64,
    /// One bit per inode that others have changed since it was last opened.
    changed: u64,
}

impl LookupCounts {
    /// Creates an empty table.
    pub(crate) fn new() -> LookupCounts {
        LookupCounts { shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }

    /// Resets all counts, and passes each node that had one to `released`, with that count.
    pub(crate) fn drain(&self, mut released: impl FnMut(u64, u64)) {
        for shard in &self.shards {
            let shard = std::mem::take(&mut *shard.lock());
            shard.counts().for_each(|(node, count)| released(node, count));
        }
    }

    /// Counts a lookup of `node`. Call before sending the reply.
    pub(crate) fn add(&self, node: u64) {
        self.with(node, |shard| shard.add(node));
    }

    /// Whether Linux holds a reference to `node`.
    pub(crate) fn has(&self, node: u64) -> bool {
        self.with(node, |shard| {
            let block = shard.blocks.get(&(node / BLOCK));
            block.and_then(|block| block.counts.get((node % BLOCK) as usize)).is_some_and(|count| *count > 0)
        })
        .unwrap_or(false)
    }

    /// Flags the attributes of `node` as invalidated.
    pub(super) fn drop_attributes(&self, node: u64) {
        self.with(node, |shard| {
            if let Some(block) = shard.blocks.get_mut(&(node / BLOCK)) {
                block.dropped |= 1 << (node % BLOCK);
            }
        });
    }

    /// Whether the attributes of `node` are flagged as invalidated.
    pub(super) fn is_dropped(&self, node: u64) -> bool {
        let look = |shard: &mut Shard| Some(shard.blocks.get(&(node / BLOCK))?.dropped & (1 << (node % BLOCK)) != 0);
        self.with(node, look).flatten().unwrap_or(false)
    }

    /// Clears the invalidation flag of `node`, and returns whether it was set.
    pub(super) fn take_dropped(&self, node: u64) -> bool {
        let take = |shard: &mut Shard| Some(take_bit(&mut shard.blocks.get_mut(&(node / BLOCK))?.dropped, node));
        self.with(node, take).flatten().unwrap_or(false)
    }

    /// Flags `node` as changed by others. Returns whether Linux holds a reference to it.
    pub(super) fn mark_changed(&self, node: u64) -> bool {
        let mark = |shard: &mut Shard| {
            let block = shard.blocks.get_mut(&(node / BLOCK))?;
            block.changed |= 1 << (node % BLOCK);
            Some(*block.counts.get((node % BLOCK) as usize)? > 0)
        };
        self.with(node, mark).flatten().unwrap_or(false)
    }

    /// Clears the flag of [`LookupCounts::mark_changed`], and returns whether it was set.
    pub(super) fn take_changed(&self, node: u64) -> bool {
        let take = |shard: &mut Shard| Some(take_bit(&mut shard.blocks.get_mut(&(node / BLOCK))?.changed, node));
        self.with(node, take).flatten().unwrap_or(false)
    }

    /// All inodes that Linux holds a reference to.
    pub(crate) fn all(&self) -> Vec<u64> {
        self.shards.iter().flat_map(|shard| shard.lock().counts().map(|(node, _)| node).collect::<Vec<_>>()).collect()
    }

    /// All nodes with their counts.
    pub(crate) fn counts(&self) -> Vec<(u64, u64)> {
        self.shards.iter().flat_map(|shard| shard.lock().counts().collect::<Vec<_>>()).collect()
    }

    /// Sets the count of `node`, which must not be zero.
    pub(crate) fn set(&self, node: u64, count: u64) {
        self.with(node, |shard| {
            shard.add(node);
            let block = shard.blocks.get_mut(&(node / BLOCK));
            if let Some(small) = block.and_then(|block| block.counts.get_mut((node % BLOCK) as usize)) {
                *small = u8::try_from(count).unwrap_or(LARGE);
                shard.large.extend((*small == LARGE).then_some((node, count)));
            }
        });
    }

    /// Subtracts `times` lookups of `node`. Returns `true` if that released the last one.
    pub(crate) fn remove(&self, node: u64, times: u64) -> bool {
        self.with(node, |shard| shard.remove(node, times)).unwrap_or(false)
    }

    fn with<T>(&self, node: u64, work: impl FnOnce(&mut Shard) -> T) -> Option<T> {
        let index = (node / BLOCK) as usize % SHARDS;
        self.shards.get(index).map(|shard| work(&mut shard.lock()))
    }
}

impl Shard {
    fn counts(&self) -> impl Iterator<Item = (u64, u64)> {
        let nodes = self.blocks.iter().flat_map(|(number, block)| (number * BLOCK..=u64::MAX).zip(block.counts));
        let used = nodes.filter(|(_, count)| *count > 0);
        used.map(|(node, count)| (node, self.large.get(&node).copied().unwrap_or(count.into())))
    }

    fn add(&mut self, node: u64) {
        let block = self.blocks.entry(node / BLOCK).or_insert(Block {
            used: 0,
            counts: [0; BLOCK as usize],
            dropped: 0,
            changed: 0,
        });
        let Some(count) = block.counts.get_mut((node % BLOCK) as usize) else { return };
        match *count {
            LARGE => *self.large.entry(node).or_insert(u64::from(LARGE)) += 1,
            0 => {
                *count = 1;
                block.used += 1;
                block.dropped &= !(1 << (node % BLOCK));
                block.changed &= !(1 << (node % BLOCK));
            }
            before => {
                *count = before + 1;
                if *count == LARGE {
                    self.large.insert(node, u64::from(LARGE));
                }
            }
        }
    }

    fn remove(&mut self, node: u64, times: u64) -> bool {
        let Some(block) = self.blocks.get_mut(&(node / BLOCK)) else { return false };
        let Some(count) = block.counts.get_mut((node % BLOCK) as usize) else { return false };
        let before = match *count {
            0 => return false,
            LARGE => self.large.remove(&node).unwrap_or(u64::from(LARGE)),
            small => u64::from(small),
        };
        let left = before.saturating_sub(times);
        match u8::try_from(left) {
            Ok(small) if small < LARGE => *count = small,
            _ => {
                *count = LARGE;
                self.large.insert(node, left);
            }
        }
        if left == 0 {
            block.used -= 1;
            if block.used == 0 {
                self.blocks.remove(&(node / BLOCK));
            }
        }
        left == 0
    }
}

/// Clears the bit of `node` in the flags of its block, and returns whether it was set.
fn take_bit(flags: &mut u64, node: u64) -> bool {
    let before = *flags;
    *flags &= !(1 << (node % BLOCK));
    before != *flags
}

/// A cheap hasher for consecutive numbers. It needs no collision resistance, because users do not choose the keys.
#[derive(Default)]
struct Spread(u64);

impl Hasher for Spread {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_forget_releases_an_inode() {
        let lookups = LookupCounts::new();
        lookups.add(7);
        lookups.add(7);
        assert!(!lookups.remove(7, 1) && lookups.has(7) && !lookups.has(8));
        lookups.add(7);
        lookups.add(1 << 50);
        let mut all = lookups.all();
        all.sort_unstable();
        assert_eq!(all, [7, 1 << 50]);
        assert!(lookups.remove(7, 2) && !lookups.has(7));
        assert!(!lookups.remove(7, 1), "nothing is held");
        assert!(!lookups.remove(8, 1), "its neighbour was never looked up");
    }

    #[test]
    fn the_invalidation_flag_lasts_until_taken_or_forgotten() {
        let lookups = LookupCounts::new();
        lookups.drop_attributes(7);
        lookups.add(7);
        assert!(!lookups.take_dropped(7), "Linux did not hold it yet");
        lookups.drop_attributes(7);
        assert!(lookups.is_dropped(7) && !lookups.is_dropped(8));
        assert!(!lookups.take_dropped(8) && lookups.take_dropped(7) && !lookups.take_dropped(7));
        assert!(!lookups.is_dropped(7));
        lookups.add(8);
        lookups.drop_attributes(7);
        assert!(lookups.remove(7, 1));
        lookups.add(7);
        assert!(!lookups.take_dropped(7), "a new first lookup clears the flag");
    }

    /// Compares with a plain map, for counts below and above what a byte holds.
    #[test]
    fn counts_are_exact_whatever_their_size() {
        let lookups = LookupCounts::new();
        let mut model: HashMap<u64, u64> = HashMap::new();
        let mut rng = fastrand::Rng::with_seed(1);
        for step in 0..200_000 {
            let node = (rng.u64(..3) << 48) + rng.u64(..40) * 17;
            let held = model.get(&node).copied().unwrap_or(0);
            if rng.u64(..100) < 70 || held == 0 {
                lookups.add(node);
                *model.entry(node).or_default() += 1;
            } else {
                let times = 1 + rng.u64(..held.min(600));
                let left = held - times;
                assert_eq!(lookups.remove(node, times), left == 0, "step {step}");
                if left == 0 {
                    model.remove(&node)
                } else {
                    model.insert(node, left)
                };
            }
        }
        for (node, held) in model {
            assert!(lookups.remove(node, held));
        }
        for shard in &lookups.shards {
            let shard = shard.lock();
            assert!(shard.blocks.is_empty() && shard.large.is_empty(), "released counts are freed");
        }
    }
}
