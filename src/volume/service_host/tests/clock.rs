//! Runs a test on a volume whose clock it sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use nexus_drivers::disk::RealDisk;
use nexus_harness::servers::Postgres;
use nexus_kernel::{Clock, Timestamp};

use super::Fixture;
use crate::Simulation;
use crate::config::ServiceStoreConfig;
use crate::testing::config;

/// 2020-01-01T00:00:00Z. It is far from the system's time, so that code which reads that instead fails its test.
pub(super) const START_SEC: i64 = 1_577_836_800;
pub(super) const HOUR_SEC: i64 = 3600;
const NANOS: i64 = 1_000_000_000;
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// A clock that a test moves. Each reading adds a nanosecond, because times also serve as ids and order changes.
pub(super) struct ManualClock {
    now_ns: AtomicI64,
}

impl ManualClock {
    /// A negative number sets it back.
    pub(super) fn advance_sec(&self, sec: i64) {
        self.now_ns.fetch_add(sec * NANOS, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        let now_ns = self.now_ns.fetch_add(1, Ordering::SeqCst);
        Timestamp { sec: now_ns / NANOS, nsec: (now_ns % NANOS) as u32 }
    }
}

/// Runs `test` on SQLite, and with `NEXUS_TEST_FULL` on PostgreSQL too.
pub(super) fn with_clock(test: fn(&Fixture, &ManualClock)) {
    run_on("sqlite", test);
    if std::env::var_os("NEXUS_TEST_FULL").is_some() {
        let postgres = Postgres::start().unwrap();
        run_on(&postgres.url(), test);
    }
}

fn run_on(record_store: &str, test: fn(&Fixture, &ManualClock)) {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock { now_ns: AtomicI64::new(START_SEC * NANOS) });
    let simulation = Simulation {
        disk: Arc::new(RealDisk::new()),
        clock: clock.clone(),
        content: Default::default(),
        wal: Default::default(),
        zone: Default::default(),
    };
    let stores = ServiceStoreConfig { record_store: record_store.parse().unwrap(), ..Default::default() };
    let volume = simulation.open_with(&config(dir.path()), Some(&stores), Default::default()).unwrap();
    let fixture = Fixture { volume, _dir: dir };
    test(&fixture, &clock);
    fixture.verify_log();
}
