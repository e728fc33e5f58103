//! Tests of the WAL's state after a power cut at every sync of a long run.

use super::*;

/// A long run with random syncs, checkpoints and reopens. A power cut at any sync point must leave a prefix that
/// includes everything synced.
#[test]
fn power_cuts_leave_a_prefix_with_all_that_was_synced() {
    for seed in 1..=3 {
        println!("seed {seed}");
        let disk = SimDisk::new();
        let synced = Arc::new(parking_lot::Mutex::new((0u64, 0u64)));
        let cuts = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let (seen, counted) = (synced.clone(), cuts.clone());
        disk.on_sync(move |disk, point| {
            for cut in 0..3 {
                let left = disk.power_cut(seed * 100_000 + point.number * 10 + cut);
                let (durable, checkpoint) = *seen.lock();
                let log = open(&left).unwrap();
                assert!(
                    log.last().0 >= durable,
                    "seed {seed}, sync {}: lost {durable}, has {}",
                    point.number,
                    log.last()
                );
                let end = log.last().0;
                assert_eq!(replay(&log, ZONE, checkpoint).unwrap(), expected(checkpoint + 1..end + 1));
                // The recovered WAL accepts records and survives another power cut.
                append_all(&log, end + 1..end + 4);
                log.sync().unwrap();
                let log = open(&left.power_cut(cut)).unwrap();
                assert_eq!(replay(&log, ZONE, checkpoint).unwrap(), expected(checkpoint + 1..end + 4));
                counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
        });
        let mut random = Rng::with_seed(seed);
        let mut log = open(&disk).unwrap();
        let mut next = 1;
        for _ in 0..120 {
            match random.u64(..10) {
                0 => {
                    let after = synced.lock().1;
                    log = open(&disk).unwrap();
                    assert_eq!(replay(&log, ZONE, after).unwrap(), expected(after + 1..next));
                    log.checkpointed(ZONE, Lsn(after)).unwrap();
                }
                1 => {
                    log.sync().unwrap();
                    *synced.lock() = (next - 1, next - 1);
                    log.checkpointed(ZONE, Lsn(next - 1)).unwrap();
                }
                2 | 3 => {
                    log.sync().unwrap();
                    synced.lock().0 = next - 1;
                }
                _ => {
                    let count = random.u64(..12);
                    append_all(&log, next..next + count);
                    next += count;
                }
            }
        }
        disk.clear_hook();
        assert!(cuts.load(std::sync::atomic::Ordering::Relaxed) > 200);
    }
}
