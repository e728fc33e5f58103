//! Counts the requests of all mounts by operation: their latency, errors and bytes.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use nexus_fuse_transport::{Errno, Header};

use nexus_control::{BOUNDS_US, OperationCounters};

/// More than the highest opcode that has a name.
const OPCODES: usize = 64;
/// More than the highest errno of Linux.
const ERRNOS: usize = 136;

/// The counters of this process.
pub(crate) static COUNTERS: Counters = Counters::new();

/// How a request ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outcome {
    /// The time that the daemon took.
    pub elapsed: Duration,
    /// The content that was read, written or copied.
    pub bytes: u64,
    pub error: Option<Errno>,
}

impl Outcome {
    /// The error, unless it is ENOSYS. That only tells Linux to do without the request, and no program sees it.
    fn failure(&self) -> Option<Errno> {
        self.error.filter(|errno| *errno != Errno::ENOSYS)
    }
}

/// A slot for each opcode. Slot 0 takes the opcodes that are out of range.
pub(crate) struct Counters([Slot; OPCODES]);

#[repr(C, align(64))]
struct Slot {
    // A fast request touches only the first cache line.
    started: AtomicU64,
    nanoseconds: AtomicU64,
    bytes: AtomicU64,
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    /// By errno. Index 0 takes those that are out of range.
    errors: [AtomicU64; ERRNOS],
}

impl Slot {
    const fn new() -> Slot {
        Slot {
            started: AtomicU64::new(0),
            nanoseconds: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            buckets: [const { AtomicU64::new(0) }; BOUNDS_US.len() + 1],
            errors: [const { AtomicU64::new(0) }; ERRNOS],
        }
    }
}

impl Counters {
    const fn new() -> Counters {
        Counters([const { Slot::new() }; OPCODES])
    }

    fn slot(&self, opcode: u32) -> &Slot {
        let [other, ..] = &self.0;
        self.0.get(opcode as usize).unwrap_or(other)
    }

    /// Counts a request as in flight until [`Counters::finish`].
    pub(crate) fn start(&self, opcode: u32) {
        self.slot(opcode).started.fetch_add(1, Relaxed);
    }

    pub(crate) fn finish(&self, opcode: u32, outcome: &Outcome) {
        let (slot, nanoseconds) = (self.slot(opcode), outcome.elapsed.as_nanos() as u64);
        let add = |counter: Option<&AtomicU64>| counter.map(|counter| counter.fetch_add(1, Relaxed));
        slot.nanoseconds.fetch_add(nanoseconds, Relaxed);
        if outcome.bytes > 0 {
            slot.bytes.fetch_add(outcome.bytes, Relaxed);
        }
        if let Some(errno) = outcome.failure() {
            add(slot.errors.get(errno.number() as usize).or(slot.errors.first()));
        }
        add(slot.buckets.get(BOUNDS_US.iter().take_while(|bound| nanoseconds > **bound * 1000).count()));
    }

    /// The counters of the operations that have occurred, by name.
    pub(crate) fn read(&self) -> BTreeMap<String, OperationCounters> {
        let mut all = BTreeMap::<String, OperationCounters>::new();
        for (opcode, slot) in (0..).zip(&self.0).filter(|(_, slot)| slot.started.load(Relaxed) > 0) {
            // Some operations have two opcodes.
            let sum = all.entry(operation_name(opcode).to_owned()).or_default();
            let buckets = slot.buckets.each_ref().map(|bucket| bucket.load(Relaxed));
            sum.in_flight += slot.started.load(Relaxed).saturating_sub(buckets.iter().sum());
            sum.buckets.resize(buckets.len(), 0);
            sum.buckets.iter_mut().zip(buckets).for_each(|(sum, count)| *sum += count);
            sum.total_ns = sum.total_ns.wrapping_add(slot.nanoseconds.load(Relaxed));
            sum.bytes += slot.bytes.load(Relaxed);
            for (errno, count) in (0..).zip(&slot.errors).map(|(errno, count)| (errno, count.load(Relaxed))) {
                if count > 0 {
                    *sum.errors.entry(errno_name(errno)).or_default() += count;
                }
            }
        }
        all
    }
}

/// The name of an opcode in metrics and traces.
pub(super) fn operation_name(opcode: u32) -> &'static str {
    let mut header = Header::default();
    header.opcode = opcode;
    Some(header.name()).filter(|name| !name.contains(' ')).unwrap_or("other")
}

/// The name of an error number, such as `ENOENT`.
pub(super) fn errno_name(errno: i32) -> String {
    match nix::errno::Errno::from_raw(errno) {
        nix::errno::Errno::UnknownErrno => "other".to_owned(),
        known => format!("{known:?}"),
    }
}

#[cfg(test)]
mod tests {
    use nexus_fuse_transport::abi::opcode;

    use super::*;

    fn count(counters: &Counters, opcode: u32, nanoseconds: u64, error: Option<Errno>) {
        counters.start(opcode);
        counters.finish(opcode, &Outcome { elapsed: Duration::from_nanos(nanoseconds), bytes: 2, error });
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        static COUNTERS: Counters = Counters::new();
        for nanoseconds in [0, 10_000, 10_001, 31_000_000_000] {
            count(&COUNTERS, opcode::WRITE, nanoseconds, None);
        }
        COUNTERS.start(opcode::WRITE);
        let write = &COUNTERS.read()["write"];
        assert_eq!(write.buckets, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((write.total_ns, write.bytes, write.in_flight), (31_000_020_001, 8, 1));
    }

    #[test]
    fn the_names_of_operations_and_errors_are_bounded() {
        static COUNTERS: Counters = Counters::new();
        count(&COUNTERS, opcode::RENAME, 1, Some(Errno::ENOENT));
        count(&COUNTERS, opcode::RENAME2, 1, Some(Errno::ENOENT));
        count(&COUNTERS, opcode::RENAME, 1, Some(Errno::ENOSYS));
        for number in 200..300 {
            count(&COUNTERS, number, 1, Some(Errno::new(number as i32)));
        }
        let all = COUNTERS.read();
        assert_eq!(all.keys().collect::<Vec<_>>(), ["other", "rename"]);
        assert_eq!(all["rename"].errors, BTreeMap::from([("ENOENT".to_owned(), 2)]));
        assert_eq!(all["other"].errors, BTreeMap::from([("other".to_owned(), 100)]));
    }
}
