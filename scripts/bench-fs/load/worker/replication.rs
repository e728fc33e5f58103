//! Worker tasks on a replicated directory: how soon another node sees a change, and latency while a node is killed.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure};
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, openat, statat, unlinkat};
use rustix::io::{Errno, write};

use crate::worker::{BLOCK, Task, name, nanos, report};

/// How often the other node is polled. This limits the measurement's resolution.
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// How long to wait for a change to become visible.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates or unlinks files, and times how long each change takes to show in `stat` on the other node.
pub fn time_visibility(task: Task, order: &[u64], other: &Path) -> Result<(), Failure> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = openat(CWD, other, flags, Mode::empty()).during(|| format!("opening {}", other.display()))?;
    let exists = |file: &str| match statat(&directory, file, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => Ok(true),
        Err(Errno::NOENT | Errno::STALE) => Ok(false),
        Err(error) => Err(error).during(|| format!("stat of {file} on the other node")),
    };
    let mut times = Vec::new();
    for &i in order {
        let file = name('v', i);
        let appears = task == Task::Appear;
        if appears {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            openat(CWD, &file, flags, Mode::from_raw_mode(0o644)).during(|| format!("creating {file}"))?;
        } else {
            // Make sure that the other node has seen the file before it is unlinked.
            until(|| exists(&file)).during(|| format!("looking for {file}"))?;
            unlinkat(CWD, &file, AtFlags::empty()).during(|| format!("unlinking {file}"))?;
        }
        let start = Instant::now();
        until(|| Ok(exists(&file)? == appears)).during(|| format!("looking for {file}"))?;
        times.push(nanos(start));
    }
    report(times)
}

fn until(mut done: impl FnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let start = Instant::now();
    while !done()? {
        if start.elapsed() > TIMEOUT {
            return Err(Failure::new(format!("timed out after {} s", TIMEOUT.as_secs())));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Creates 4 KiB files one by one for `span`, verifies that all exist, and reports their latencies.
pub fn steady(span: Duration) -> Result<(), Failure> {
    let data = [1; BLOCK];
    let (start, mut times) = (Instant::now(), Vec::new());
    while start.elapsed() < span {
        let file = name('k', times.len() as u64);
        let began = Instant::now();
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let fd = openat(CWD, &file, flags, Mode::from_raw_mode(0o644)).during(|| format!("creating {file}"))?;
        let wrote = write(&fd, &data).during(|| format!("writing {file}"))?;
        drop(fd);
        times.push(nanos(began));
        if wrote != BLOCK {
            return Err(Failure::new(format!("{file}: {wrote} bytes were written")));
        }
    }
    let directory = openat(CWD, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let directory = directory.during(|| "opening the directory".to_owned())?;
    let mut listed = 0;
    for entry in Dir::read_from(&directory).during(|| "reading the directory".to_owned())? {
        let entry = entry.during(|| "reading the directory".to_owned())?;
        listed += usize::from(entry.file_name().to_bytes().starts_with(b"k"));
    }
    if listed != times.len() {
        return Err(Failure::new(format!("{listed} files are listed, but {} were created", times.len())));
    }
    report(times)
}
