//! Performance targets, which the report calls bars: one per table row.
//!
//! Limits apply to times, like the table's ratios. "At least 0.9 of the rate" is "at most 1 / 0.9 of the time".

/// An upper bound on a measured time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Limit {
    /// At most this multiple of the local file system's time.
    Local(f64),
    /// Less than the local file system's time.
    BelowLocal,
    /// At most this multiple of the time of the floor, the minimal FUSE file system.
    Floor(f64),
    /// At most this many milliseconds.
    Millis(f64),
    /// At least this many operations per second.
    Rate(f64),
    /// At least this many megabytes (10^6 bytes) per second.
    Bandwidth(f64),
    /// At most this many milliseconds more than the local file system's time.
    AddedMillis(f64),
    /// At least one of two limits.
    Either(&'static Limit, &'static Limit),
}

/// The limits of one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bar {
    /// The row's name. A name that ends with a colon covers every row that starts with it.
    pub row: &'static str,
    /// The limits, all of which must hold.
    pub limits: &'static [Limit],
}

/// The limit on the daemon's peak memory over all workloads.
pub const MAX_MEMORY_MIB: f64 = 256.0;

/// The bar of a row, if it has one.
pub fn bar(row: &str) -> Option<&'static Bar> {
    BARS.iter().find(|bar| bar.row == row || bar.row.ends_with(':') && row.starts_with(bar.row))
}

const fn row(row: &'static str, limits: &'static [Limit]) -> Bar {
    Bar { row, limits }
}

use Limit::{AddedMillis, Bandwidth, BelowLocal, Either, Floor, Local, Millis, Rate};

/// All bars of the table.
pub const BARS: &[Bar] = &[
    row("create, 1 process", &[Local(3.0)]),
    row("stat cold, 1 process", &[Local(3.0)]),
    row("unlink, 1 process", &[Local(3.0)]),
    row("create, 4 processes", &[Floor(1.25)]),
    row("stat cold, 4 processes", &[Floor(1.25)]),
    row("unlink, 4 processes", &[Floor(1.25)]),
    row("readdir+stat cold, 1 process", &[BelowLocal]),
    row("readdir+stat warm, 1 process", &[Local(1.2)]),
    row("rename, 1 process", &[Floor(1.25)]),
    row("mkdir, 1 process", &[Floor(1.25)]),
    row("link, 1 process", &[Floor(1.25)]),
    row("symlink, 1 process", &[Floor(1.25)]),
    row("chmod+utimes, 1 process", &[Floor(1.25)]),
    row("untar", &[Local(7.0)]),
    row("cp -r", &[Local(4.0)]),
    // For `-o writeback`. Without it, each append is a request.
    row("small appends", &[Local(3.0)]),
    row("rm -rf", &[Local(1.5)]),
    row("find cold", &[Local(3.0)]),
    row("find warm", &[Local(3.0)]),
    row("grep -r cold", &[Local(3.0)]),
    row("grep -r warm", &[Local(3.0)]),
    row("git clone", &[Local(3.0)]),
    row("cargo build", &[Local(1.2)]),
    row("write+fsync+close 4 KiB, 1 process", &[Local(1.0)]),
    row("write+fsync+close 4 KiB, 16 processes", &[Local(1.0 / 2.0)]),
    row("sequential write+fsync", &[Local(1.0 / 0.9)]),
    row("sequential read cold", &[Local(1.0 / 0.95)]),
    row("sequential read warm", &[Local(1.0 / 0.9)]),
    row("random read 4 KiB cold", &[Local(1.0 / 0.95)]),
    row("random read 4 KiB warm", &[Local(1.0 / 0.95)]),
    row("random write 4 KiB+fsync", &[Local(1.0 / 0.6)]),
    row("SQLite WAL, one insert each", &[Local(1.2)]),
    row("SQLite rollback, one insert each", &[Local(1.2)]),
    row("S3 sequential write", &[Local(1.0 / 0.9)]),
    row("S3 sequential read cold", &[Local(1.0 / 0.9)]),
    row("S3 random read 4 KiB cold", &[Local(1.3)]),
    row("S3 untar, against a volume on this disk", &[Local(1.3)]),
    row("zone: stat cold on a member", &[Local(1.2)]),
    row("zone: stat on a member", &[Local(1.2)]),
    row("zone: readdir and stat on a member", &[Local(1.2)]),
    row("zone: create by 1 process", &[Rate(800.0)]),
    row("zone: create by 16 processes on all members", &[Rate(5000.0)]),
    row("zone: create by 16 processes on a member", &[Rate(5000.0)]),
    row("zone: from create to stat on another member", &[Millis(20.0)]),
    row("zone: from unlink to ENOENT on another member", &[Millis(20.0)]),
    row("zone: slowest file while a member is killed", &[Millis(3000.0)]),
    row("metadata beside a writer, p99.99", &[Millis(50.0)]),
    // These four are compared with the smallest tree. The factors allow for noise and for a deeper B-tree.
    row("snapshot create", &[Millis(20.0), Local(1.25)]),
    row("diff of a branch, 100 changes", &[Millis(100.0), Local(2.0)]),
    row("diff of a snapshot, 100 changes", &[Millis(100.0), Local(2.0)]),
    row("merge, 100 changes", &[Millis(100.0), Local(2.0)]),
    row("branch create --at", &[Millis(35.0)]),
    // Ten times the files, compared with the smaller change.
    row("large, CPU time:", &[Local(15.0)]),
    row("large, time:", &[Millis(60_000.0)]),
    row("large, longest wait outside:", &[Millis(1000.0)]),
    row("branch:", &[Local(1.15)]),
    row("snapshots:", &[Local(1.15)]),
    // "Unchanged", with an allowance for noise.
    row("no snapshot:", &[Local(1.05)]),
    row("run:", &[Millis(100.0)]),
    row("view: untar", &[Local(1.5)]),
    row("view: cargo build", &[Local(1.1)]),
    row("filtered:", &[Local(1.5)]),
    row("this node, longest from the return:", &[Millis(0.0)]),
    row("other node, longest from the return: PostgreSQL", &[Millis(1000.0)]),
    row("other node, longest from the return: PostgreSQL and a cache", &[Millis(100.0)]),
    row("guards: untar with 100 hooks", &[Local(1.05)]),
    row("guards: untar with a rule", &[Local(1.2)]),
    row("from close until the job starts", &[Millis(200.0)]),
    // "As fast", with an allowance for noise.
    row("take and run a job", &[Local(1.1)]),
    row("resolve 1,000 files", &[Millis(300.0)]),
    // The first two are compared with a small directory: "the same", with an allowance for noise.
    row("tracked: run -- true", &[Millis(100.0), Local(1.25)]),
    row("tracked: run -- true, starting the daemon", &[Millis(400.0), Local(1.25)]),
    row("tracked: run -- true, a user's first", &[Millis(400.0)]),
    row("tracked: exec -- true", &[Millis(20.0)]),
    row("tracked: git status, warm", &[Local(1.3)]),
    row("tracked: rg, warm", &[Local(2.5)]),
    row("tracked: untar", &[Local(6.0)]),
    row("tracked: cp -r", &[Local(6.0)]),
    row("tracked: npm ci", &[Local(1.25)]),
    row("tracked: cargo build", &[Local(1.1)]),
    row("tracked: npm ci, against fuse-overlayfs", &[Local(1.2)]),
    row("tracked: rm -rf node_modules, against bindfs", &[Local(2.0)]),
    // Compared with a run that has no network rules.
    row("network: run -- true", &[AddedMillis(15.0)]),
    row("network: connection", &[AddedMillis(1.0)]),
    row("network: download", &[Either(&Bandwidth(300.0), &Local(2.0))]),
    row("python: exec true", &[Millis(25.0)]),
    row("python: write small files", &[BelowLocal]),
    row("python: read small files", &[BelowLocal]),
    row("python: write and read small files", &[BelowLocal]),
    row("python: read from a server, in chunks", &[Local(1.2)]),
    row("python: read from a server, whole", &[Local(1.2)]),
    row("loopback:", &[Local(3.0)]),
    row("change visible, loopback: median", &[Millis(5.0)]),
    row("change visible, 10 ms: median", &[Millis(15.0)]),
    row("library:", &[Local(1.0 / 3.0)]),
    // Eventual zones. Online they are compared with the mode fast, and offline with a local volume.
    row("online:", &[Local(1.0)]),
    row("offline:", &[Local(1.5)]),
    row("a new file is readable on a connected member", &[Millis(50.0)]),
    row("offline changes are merged", &[Millis(10_000.0)]),
];

impl Limit {
    /// Formats the limit for the table. `local` names the local file system.
    pub fn show(self, local: &str) -> String {
        match self {
            Limit::Local(max) => format!("≤{max:.2} {local}"),
            Limit::BelowLocal => format!("<1 {local}"),
            Limit::Floor(max) => format!("≤{max:.2} floor"),
            Limit::Millis(max) => format!("≤{max:.0} ms"),
            Limit::Rate(min) => format!("≥{min:.0}/s"),
            Limit::Bandwidth(min) => format!("≥{min:.0} MB/s"),
            Limit::AddedMillis(max) => format!("≤{local} + {max:.0} ms"),
            Limit::Either(first, second) => format!("{} or {}", first.show(local), second.show(local)),
        }
    }

    /// Whether `own_s` is within the limit, or `None` if its baseline was not measured.
    ///
    /// In a row that shows a rate, times are those of one operation or one byte.
    pub fn holds(self, own_s: f64, local_s: Option<f64>, floor_s: Option<f64>) -> Option<bool> {
        match self {
            Limit::Local(max) => local_s.map(|local| own_s <= local * max),
            Limit::BelowLocal => local_s.map(|local| own_s < local),
            Limit::Floor(max) => floor_s.map(|floor| own_s <= floor * max),
            Limit::Millis(max) => Some(own_s * 1000.0 <= max),
            Limit::Rate(min) => Some(own_s * min <= 1.0),
            Limit::Bandwidth(min) => Some(own_s * min * 1e6 <= 1.0),
            Limit::AddedMillis(max) => local_s.map(|local| (own_s - local) * 1000.0 <= max),
            Limit::Either(first, second) => match [first, second].map(|limit| limit.holds(own_s, local_s, floor_s)) {
                [Some(true), _] | [_, Some(true)] => Some(true),
                [Some(false), Some(false)] => Some(false),
                _ => None,
            },
        }
    }
}

impl Bar {
    /// Formats the limits for the table. `local` names the local file system.
    pub fn show(&self, local: &str) -> String {
        self.limits.iter().map(|limit| limit.show(local)).collect::<Vec<_>>().join(", ")
    }

    /// Whether all limits hold. Returns `None` if none is exceeded but one lacks its baseline.
    pub fn met(&self, own_s: f64, local_s: Option<f64>, floor_s: Option<f64>) -> Option<bool> {
        let holds: Vec<_> = self.limits.iter().map(|limit| limit.holds(own_s, local_s, floor_s)).collect();
        if holds.contains(&Some(false)) {
            return Some(false);
        }
        holds.iter().all(Option::is_some).then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exceeded_limit_fails_and_a_missing_baseline_is_undecided() {
        let bar = row("create", &[Local(1.8), Floor(1.25)]);
        assert_eq!(bar.show("ext4"), "≤1.80 ext4, ≤1.25 floor");
        assert_eq!(bar.met(1.8, Some(1.0), Some(1.5)), Some(true));
        assert_eq!(bar.met(1.81, Some(1.0), None), Some(false));
        assert_eq!(bar.met(1.8, Some(1.0), None), None);
        assert_eq!(bar.met(1.8, None, Some(1.0)), Some(false));
    }

    #[test]
    fn limits_hold_at_their_boundaries() {
        assert_eq!(Limit::BelowLocal.holds(1.0, Some(1.0), None), Some(false));
        assert_eq!(Limit::BelowLocal.holds(0.99, Some(1.0), None), Some(true));
        assert_eq!(Limit::Millis(50.0).holds(0.05, None, None), Some(true));
        assert_eq!([0.001, 0.002].map(|each| Limit::Rate(800.0).holds(each, None, None)), [Some(true), Some(false)]);
    }

    #[test]
    fn added_time_is_the_difference_from_the_baseline() {
        assert_eq!([0.054, 0.056].map(|own| AddedMillis(15.0).holds(own, Some(0.04), None)), [Some(true), Some(false)]);
    }

    #[test]
    fn either_of_two_limits_is_enough() {
        let limit = Either(&Bandwidth(300.0), &Local(2.0));
        let holds = |own: f64, direct: Option<f64>| limit.holds(1e-6 / own, direct.map(|rate| 1e-6 / rate), None);
        assert_eq!(holds(310.0, Some(5000.0)), Some(true));
        assert_eq!(holds(290.0, Some(500.0)), Some(true));
        assert_eq!(holds(290.0, Some(600.0)), Some(false));
        assert_eq!(holds(290.0, None), None);
    }

    #[test]
    fn only_a_name_that_ends_with_a_colon_covers_other_rows() {
        assert_eq!(bar("branch: untar").unwrap().limits, [Local(1.15)]);
        assert_eq!(bar("untar").unwrap().limits, [Local(7.0)]);
        assert_eq!(bar("snapshot create, the first of a volume"), None);
    }

    #[test]
    fn no_row_has_two_bars() {
        for bar in BARS {
            assert_eq!(BARS.iter().filter(|other| other.row == bar.row).count(), 1, "{}", bar.row);
        }
    }
}
