//! Samples the counters, and keeps the last hour for the dashboard's plots.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use nexus_control::{BOUNDS_US, OperationCounters};
use parking_lot::Mutex;

/// Reads the counters of FUSE requests, by operation.
pub(crate) type ReadCounters = fn() -> BTreeMap<String, OperationCounters>;

const INTERVAL: Duration = Duration::from_secs(10);
/// The ends of an hour's intervals.
const MAX_SAMPLES: usize = 361;

/// The activity in one interval.
pub(crate) struct Point {
    /// How many seconds ago it started and ended.
    pub age_sec: (f64, f64),
    pub requests_per_sec: f64,
    pub read_bytes_per_sec: f64,
    pub written_bytes_per_sec: f64,
    /// The mean latency, if there were requests.
    pub mean_us: Option<f64>,
    /// The 99th percentile of the latency, interpolated within its bucket.
    pub p99_us: Option<f64>,
}

/// The totals of all operations at one time.
#[derive(Clone)]
struct Sample {
    time: Instant,
    read_bytes: u64,
    written_bytes: u64,
    total_ns: u64,
    buckets: [u64; BOUNDS_US.len() + 1],
}

impl Sample {
    fn now(counters: ReadCounters) -> Sample {
        Sample::of(Instant::now(), &counters())
    }

    fn of(time: Instant, operations: &BTreeMap<String, OperationCounters>) -> Sample {
        let mut sum = Sample { time, read_bytes: 0, written_bytes: 0, total_ns: 0, buckets: Default::default() };
        // Waiting for another program's lock says nothing about the file system's speed.
        for (name, counters) in operations.iter().filter(|(name, _)| *name != "setlkw") {
            let bytes = if name == "read" { &mut sum.read_bytes } else { &mut sum.written_bytes };
            *bytes += counters.bytes;
            sum.total_ns = sum.total_ns.wrapping_add(counters.total_ns);
            sum.buckets.iter_mut().zip(&counters.buckets).for_each(|(sum, count)| *sum += count);
        }
        sum
    }

    fn since(&self, start: &Sample, now: Instant) -> Point {
        let increase = |new: u64, old: u64| new.wrapping_sub(old) as f64;
        let counts: Vec<_> = self.buckets.iter().zip(start.buckets).map(|(new, old)| increase(*new, old)).collect();
        let (requests, seconds) = (counts.iter().sum::<f64>(), (self.time - start.time).as_secs_f64().max(1.0));
        Point {
            age_sec: ((now - start.time).as_secs_f64(), (now - self.time).as_secs_f64()),
            requests_per_sec: requests / seconds,
            read_bytes_per_sec: increase(self.read_bytes, start.read_bytes) / seconds,
            written_bytes_per_sec: increase(self.written_bytes, start.written_bytes) / seconds,
            mean_us: (requests > 0.0).then(|| increase(self.total_ns, start.total_ns) / 1000.0 / requests),
            p99_us: (requests > 0.0).then(|| latency_us(&counts, requests * 0.99)),
        }
    }
}

/// Estimates the latency of the request at `rank`, counted from the fastest.
fn latency_us(counts: &[f64], mut rank: f64) -> f64 {
    let mut lower = 0.0;
    for (count, upper) in counts.iter().zip(BOUNDS_US.map(|bound| bound as f64)) {
        if rank <= *count {
            return lower + (upper - lower) * rank / count;
        }
        (rank, lower) = (rank - count, upper);
    }
    lower
}

/// The recent samples. Dropping it ends the thread that takes them.
pub(crate) struct History {
    samples: Arc<Mutex<VecDeque<Sample>>>,
    counters: ReadCounters,
    _stop: Sender<()>,
}

impl History {
    pub(crate) fn start(counters: ReadCounters) -> History {
        let samples = Arc::new(Mutex::new(VecDeque::from([Sample::now(counters)])));
        let ((stop, stopped), shared) = (channel(), samples.clone());
        let sample = move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                record(&mut shared.lock(), Sample::now(counters));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("history".to_owned()).spawn(sample) {
            tracing::warn!("the dashboard will have no history: cannot start a thread: {error}");
        }
        History { samples, counters, _stop: stop }
    }

    /// The intervals up to now, oldest first.
    pub(crate) fn points(&self) -> Vec<Point> {
        let (mut samples, current) = (self.samples.lock().clone(), Sample::now(self.counters));
        let now = current.time;
        // A very short last interval would make the plots jump.
        if samples.len() > 1 && samples.back().is_some_and(|last| now - last.time < INTERVAL / 2) {
            samples.pop_back();
        }
        samples.push_back(current);
        samples.iter().zip(samples.iter().skip(1)).map(|(start, end)| end.since(start, now)).collect()
    }
}

fn record(samples: &mut VecDeque<Sample>, sample: Sample) {
    if samples.len() == MAX_SAMPLES {
        samples.pop_front();
    }
    samples.push_back(sample);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_has_the_rates_and_latencies_of_its_interval_without_lock_waits() {
        let counters = |(name, bytes): (&str, u64)| {
            (
                name.to_owned(),
                OperationCounters { buckets: vec![49, 1], total_ns: 250_000, bytes, ..Default::default() },
            )
        };
        let start = Sample::of(Instant::now(), &BTreeMap::new());
        let end = Sample::of(start.time + INTERVAL, &[("read", 70), ("write", 30), ("setlkw", 0)].map(counters).into());
        let point = end.since(&start, end.time);
        assert_eq!((point.requests_per_sec, point.read_bytes_per_sec, point.written_bytes_per_sec), (10.0, 7.0, 3.0));
        assert_eq!((point.mean_us, point.p99_us), (Some(5.0), Some(20.0)));
        assert_eq!(end.since(&end, end.time).mean_us, None);
    }

    #[test]
    fn exactly_the_last_hour_is_kept() {
        let (start, mut samples) = (Instant::now(), VecDeque::new());
        (0..=720).for_each(|step| record(&mut samples, Sample::of(start + INTERVAL * step, &BTreeMap::new())));
        assert_eq!(samples[0].time - start, Duration::from_secs(3600));
    }
}
