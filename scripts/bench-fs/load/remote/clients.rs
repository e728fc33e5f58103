//! Several clients of one server: how soon one sees another's change, and what many cost the server.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Report, Role, Unit};

use super::systems::Nexus;
use super::{Bench, ROUND_TRIP, checked, record};
use crate::scenario::Outcome;

/// The clients of the crowd, and how many of them work.
const CLIENTS: usize = 200;
const BUSY: usize = 20;
/// The limit on the server's memory with that crowd.
const MAX_MEMORY_MIB: u64 = 1024;
/// A change that is not visible after this long counts as lost.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(60);

/// Times how long after a writer's close another client's stat, which is answered from its cache, shows the new size.
pub fn visibility(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let mut report = Report::new(vec![bench.column("remote", Role::Nexus)]);
    for (link, round_trip) in [("loopback", Duration::ZERO), ("10 ms", ROUND_TRIP)] {
        let nexus = Nexus::start(bench, round_trip, false)?;
        let (writer, reader) = (nexus.client()?, nexus.client()?);
        let (written, read) = (writer.point().join("file"), reader.point().join("file"));
        let change = |size: u64| -> io::Result<Duration> {
            File::options().create(true).append(true).open(&written)?.write_all(b"x")?;
            let start = Instant::now();
            while fs::metadata(&read)?.len() != size {
                if start.elapsed() > VISIBILITY_TIMEOUT {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            Ok(start.elapsed())
        };
        let times: io::Result<Vec<_>> = (1..=bench.sizes.changes).map(change).collect();
        let mut times = times.during(|| "waiting for a change".to_owned())?;
        times.sort();
        for (name, time) in [("median", times.get(times.len() / 2)), ("longest", times.last())] {
            let row = format!("change visible, {link}: {name}");
            record(&mut report, &row, Unit::Latency, 0, time.copied().unwrap_or_default());
        }
        bench.interrupt.check()?;
    }
    outcome.tables.push(("From a close on one client to a stat on another".to_owned(), report));
    Ok(())
}

/// Mounts many clients, and has some of them work at once. Any error fails the part.
pub fn crowd(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let nexus = Nexus::start(bench, Duration::ZERO, false)?;
    let clients = (0..CLIENTS).map(|_| bench.interrupt.check().and_then(|()| nexus.client()));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    let end = Instant::now() + bench.sizes.busy;
    let goes_on = || Instant::now() < end && bench.interrupt.check().is_ok();
    let files: io::Result<u64> = std::thread::scope(|scope| {
        let dirs = clients.iter().take(BUSY).enumerate().map(|(i, client)| client.point().join(i.to_string()));
        let threads: Vec<_> = dirs.map(|dir| scope.spawn(move || work(&dir, goes_on))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("panicked")))).sum()
    });
    let files = files.during(|| "a busy client".to_owned())?;
    for client in &clients {
        if fs::read_dir(client.point()).during(|| "listing".to_owned())?.count() != BUSY {
            return Err(Failure::new("a client does not list the directories of the busy ones"));
        }
        checked(client.check_log())?;
    }
    checked(nexus.server.daemon.check_log())?;
    let status = fs::read_to_string(format!("/proc/{}/status", checked(nexus.server.daemon.pid())?));
    let status = status.during(|| "reading the server's memory".to_owned())?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    let peak_kib: u64 = peak.trim().trim_end_matches(" kB").parse().during(|| "reading VmHWM".to_owned())?;
    let (peak_mib, rate) = (peak_kib >> 10, files as f64 / bench.sizes.busy.as_secs_f64());
    let met = if peak_mib <= MAX_MEMORY_MIB { "met" } else { "not met" };
    let fact = format!("no error, {rate:.0} files/s, server's peak memory {peak_mib} MiB; ≤{MAX_MEMORY_MIB} MiB {met}");
    eprintln!("  {fact}");
    outcome.facts.push((format!("{CLIENTS} clients, {BUSY} busy"), fact));
    Ok(())
}

/// Writes, renames, verifies and removes files of 64 KiB in a new directory. Returns how many.
fn work(dir: &Path, goes_on: impl Fn() -> bool) -> io::Result<u64> {
    fs::create_dir(dir)?;
    let (new, kept, mut files) = (dir.join("new"), dir.join("kept"), 0u64);
    while goes_on() {
        let content = files.to_le_bytes().repeat(8 << 10);
        fs::write(&new, &content)?;
        fs::rename(&new, &kept)?;
        if fs::read(&kept)? != content {
            return Err(io::Error::other("a file has other content than was written"));
        }
        fs::remove_file(&kept)?;
        files += 1;
    }
    Ok(files)
}
