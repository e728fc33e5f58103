//! Invalidation of the dentries and attributes that Linux caches, when another node changes them.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::zones::{Cluster, PROMPT, TIMEOUT};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// The limit on the median delay until a change is visible. Without invalidation it would be exceeded, because Linux
/// caches for one second.
const MAX_MEDIAN_DELAY: Duration = Duration::from_millis(200);
const ROUNDS: usize = 15;
const TURNS: usize = 200;
/// Threads that call stat in a loop, so that replies race in Linux.
const STATS: usize = 3;
const RACE_DURATION: Duration = Duration::from_secs(5);

/// Fills one node's caches, runs `work` on another node, and returns how long the change takes to become visible.
fn seen_after(work: impl FnOnce() -> Check, is_seen: impl Fn() -> Check<bool>) -> Check<Duration> {
    for _ in 0..3 {
        ensure!(!is_seen()?, "the change is visible before it is made");
    }
    work()?;
    let done = Instant::now();
    wait_until("the change is seen", PROMPT, is_seen)?;
    Ok(done.elapsed())
}

/// Each kind of change becomes visible promptly, although Linux serves the old state from its cache.
pub fn invalidated(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    type Change = (&'static str, fn(&Path, usize) -> Check, fn(&Path, usize) -> Check<bool>);
    let changes: [Change; 6] = [
        (
            "a mode",
            |zone, round| Ok(fs::set_permissions(zone.join("mode"), mode(round))?),
            |zone, round| Ok(fs::metadata(zone.join("mode"))?.permissions().mode() & 0o777 == mode(round).mode()),
        ),
        (
            "a size",
            |zone, round| Ok(fs::write(zone.join("size"), vec![1; round + 1])?),
            |zone, round| Ok(fs::metadata(zone.join("size"))?.len() == round as u64 + 1),
        ),
        ("a file that replaces another", replace, |zone, round| {
            Ok(fs::metadata(zone.join("replaced"))?.len() == round as u64 + 1)
        }),
        (
            "a name that a file had",
            |zone, round| Ok(fs::rename(name(zone, round), name(zone, round + 1))?),
            |zone, round| Ok(!name(zone, round).exists()),
        ),
        (
            "a name that a directory had",
            |zone, round| Ok(fs::rename(dir(zone, round), dir(zone, round + 1))?),
            |zone, round| Ok(!dir(zone, round).join("inside").exists()),
        ),
        (
            "a file that is gone",
            |zone, round| Ok(fs::remove_file(gone(zone, round))?),
            |zone, round| Ok(!gone(zone, round).exists()),
        ),
    ];
    for start in ["mode", "size", "replaced"] {
        fs::write(a.path(start), "")?;
    }
    fs::write(name(&a.zone, 0), "")?;
    fs::create_dir(dir(&a.zone, 0))?;
    fs::write(dir(&a.zone, 0).join("inside"), "")?;
    for round in 0..=ROUNDS {
        fs::write(gone(&a.zone, round), "")?;
    }
    cluster.agree(TIMEOUT)?;
    for (what, change, is_seen) in changes {
        let mut took = Vec::new();
        for round in 0..ROUNDS {
            let seen = seen_after(|| change(&a.zone, round), || is_seen(&b.zone, round));
            took.push(seen.during(format!("{what}, round {round}"))?);
        }
        took.sort_unstable();
        let (Some(median), Some(most)) = (took.get(ROUNDS / 2), took.last()) else { fail!("no rounds") };
        println!("    {what}: {median:?}, at the most {most:?}");
        ensure!(*median < MAX_MEDIAN_DELAY, "{what} is seen after {median:?}");
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn mode(round: usize) -> Permissions {
    Permissions::from_mode(if round.is_multiple_of(2) { 0o600 } else { 0o640 })
}

fn name(zone: &Path, round: usize) -> std::path::PathBuf {
    zone.join(format!("name {round}"))
}

fn dir(zone: &Path, round: usize) -> std::path::PathBuf {
    zone.join(format!("folder {round}"))
}

fn gone(zone: &Path, round: usize) -> std::path::PathBuf {
    zone.join(format!("gone {round}"))
}

fn replace(zone: &Path, round: usize) -> Check {
    fs::write(zone.join("new"), vec![1; round + 1])?;
    Ok(fs::rename(zone.join("new"), zone.join("replaced"))?)
}

/// Whatever Linux has cached, an open sees the file as it was last closed elsewhere. A process that has seen a change
/// also sees all earlier ones, even through an old descriptor.
pub fn in_order(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let (written, read) = (a.path("file"), b.path("file"));
    fs::write(&written, "")?;
    cluster.agree(TIMEOUT)?;
    let kept = File::open(&read)?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Keep the reader's attribute cache fresh at all times.
        let stats = [(); STATS].map(|()| {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let _ = fs::metadata(&read);
                }
            })
        });
        let work = || -> Check {
            let mut file = OpenOptions::new().append(true).open(&written)?;
            for turn in 1..=lab.shorten(TURNS / 5, TURNS) {
                let size = turn as u64 * 100;
                if turn.is_multiple_of(2) {
                    fs::write(&written, vec![turn as u8; size as usize])?;
                } else {
                    file.write_all(&[turn as u8; 100])?;
                    file.sync_all()?;
                }
                let opened = File::open(&read)?;
                let stat_size = opened.metadata()?.len();
                if stat_size != size {
                    let after = opened.metadata()?.len();
                    fail!("turn {turn}: {stat_size} bytes after open, expected {size}; a second stat gave {after}");
                }
                let mut last = [0];
                opened.read_exact_at(&mut last, size - 1).during(format!("turn {turn}: the last byte"))?;
                ensure!(last == [turn as u8], "turn {turn}: the last byte is {last:?}");
                // Change the size, create a marker, and check the size through the old descriptor once the marker is
                // visible.
                let size = size + 1;
                OpenOptions::new().write(true).open(&written)?.set_len(size)?;
                fs::write(a.path(&format!("sign {turn}")), "")?;
                wait_until("the sign is seen", PROMPT, || Ok(b.path(&format!("sign {turn}")).exists()))?;
                let seen = kept.metadata()?.len();
                ensure!(seen == size, "turn {turn}: {seen} bytes after the marker, expected {size}");
                OpenOptions::new().write(true).open(&written)?.set_len(size - 1)?;
            }
            Ok(())
        };
        let worked = work().and_then(|()| race_opens_with_appends(&written, &read));
        stop.store(true, Ordering::Relaxed);
        for stat in stats {
            ensure!(stat.join().is_ok(), "the thread panicked");
        }
        worked
    })?;
    drop(kept);
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// One node appends and syncs while another opens and stats, with no coordination. No open may see less than was
/// synced.
fn race_opens_with_appends(written: &Path, read: &Path) -> Check {
    let mut file = File::create(written)?;
    let acknowledged = AtomicU64::new(0);
    let work = || -> Check {
        let until = Instant::now() + RACE_DURATION;
        let mut opens = 0;
        while Instant::now() < until {
            let least = acknowledged.load(Ordering::SeqCst);
            let opened = File::open(read)?;
            let stat_size = opened.metadata()?.len();
            ensure!(stat_size >= least, "open {opens}: {stat_size} bytes, of which {least} were synced before");
            opens += 1;
        }
        println!("    {opens} opens beside {} writes", acknowledged.load(Ordering::SeqCst));
        Ok(())
    };
    std::thread::scope(|scope| {
        let opens = scope.spawn(work);
        while !opens.is_finished() {
            file.write_all(b"1")?;
            file.sync_all()?;
            acknowledged.fetch_add(1, Ordering::SeqCst);
        }
        opens.join().unwrap_or_else(|_| fail!("the thread panicked"))
    })
}
