//! [`Depth`]: how much is fetched ahead. A long line is only full with much on its way; on one that is full, more would
//! only have a reader wait longer for its next piece.

use std::time::Duration;

use nexus_kernel::readers::PIECE;

use super::frames::FRAME;

/// Bytes at first and at the least, where there is memory for them.
pub const LEAST: u64 = 32 << 20;
/// At the most: 64 requests, which leaves a store some for others.
const MOST: u64 = 256 << 20;
/// It grows while pieces come within this time, and shrinks while they take twice as long.
const QUICK: Duration = Duration::from_secs(1);

/// Bytes of the requests that fetch ahead, waiting and under way, and of what came and is still in memory.
pub struct Depth(u64);

impl Default for Depth {
    fn default() -> Depth {
        Depth(LEAST)
    }
}

impl Depth {
    /// Requests at once that it takes to use so much memory.
    pub fn requests(room: u64) -> usize {
        (room.clamp(LEAST, MOST) / (PIECE * FRAME)) as usize
    }

    /// How many there may be now.
    pub fn bytes(&self) -> u64 {
        self.0
    }

    /// So many bytes came in that time, and there is `room` for so many in all.
    pub fn came(&mut self, bytes: u64, took: Duration, room: u64) {
        if took >= 2 * QUICK {
            self.0 = self.0.saturating_sub(bytes);
        } else if took < QUICK && bytes >= PIECE * FRAME / 2 {
            self.0 += bytes;
        }
        self.0 = self.0.min(room).clamp(LEAST, MOST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_the_line_within_its_room() {
        let mut depth = Depth::default();
        let mut after = |bytes, took, room| {
            (0..1000).for_each(|_| depth.came(bytes, took, room));
            depth.bytes()
        };
        assert_eq!(after(FRAME, QUICK / 5, MOST), LEAST, "small ones are quick on any line");
        assert_eq!(after(PIECE * FRAME, QUICK / 5, u64::MAX), MOST);
        assert_eq!(after(PIECE * FRAME, QUICK / 5, 2 * LEAST), 2 * LEAST);
        assert_eq!(after(PIECE * FRAME, QUICK, MOST), 2 * LEAST);
        assert_eq!(after(PIECE * FRAME, 3 * QUICK, MOST), LEAST);
    }
}
