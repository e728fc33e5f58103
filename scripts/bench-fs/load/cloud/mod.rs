//! The S3 benchmark: a volume with its content in a bucket, compared with a plain client, a local volume and peers.

mod client;
mod peer;
mod peer_rows;
pub mod server;
mod volume;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use fastrand::Rng;
use nexus_bench::{Context, Failure, Report, Role, Unit};

use crate::interrupt::Interrupt;
use crate::worker::group::time_program;
use crate::workloads::small::{self, SMALL};
use client::Client;
use peer::Kind;
pub use peer_rows::Part;
use server::Server;
use volume::{Requests, Volume};

/// The plain client's part and range size, in bytes.
const PART: usize = 8 << 20;
/// Random reads per sample. The sample is their median.
const READS: u64 = 200;
/// Random reads per sample if the server adds a delay, which makes their times nearly equal.
const DELAYED_READS: usize = 15;
/// The target for the PUTs that writing the bill's small files takes.
const MAX_PUTS: u64 = 20;
/// The target for the GETs that reading those files in order takes.
const MAX_GETS: u64 = 40;
/// Columns.
const NEXUS: usize = 0;
const REFERENCE: usize = 1;
/// The column of the first peer.
const FIRST_PEER: usize = 2;
/// Rows that peers also run.
const WRITE: &str = "S3 sequential write";
const READ: &str = "S3 sequential read cold";
const READ_AT: &str = "S3 random read 4 KiB cold";
const UNTAR: &str = "S3 untar, against a volume on this disk";
const UNTAR_STORED: &str = "S3 untar until all is in the bucket";
const READ_SMALL: &str = "S3 small files read cold";

/// A kind of store.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Store {
    /// An S3 server that is started for the run.
    S3,
}

/// The size of each workload.
#[derive(Clone, Copy)]
pub struct Sizes {
    /// Bytes of the large file.
    pub large_bytes: u64,
    /// Files that are unpacked.
    pub tree_files: usize,
    /// Files whose request cost is counted.
    pub bill_files: usize,
    /// The server's delay per request.
    pub delay_ms: u64,
}

/// What all runs share.
pub struct Bench<'a> {
    /// The path of `nexus-fuse`.
    pub program: &'a Path,
    /// The working directory.
    pub directory: &'a Path,
    /// Extra arguments for the daemon.
    pub arguments: &'a [String],
    /// Signals that the user wants to stop.
    pub interrupt: &'a Interrupt,
    /// The size of each workload.
    pub sizes: Sizes,
    /// The seed for contents and offsets.
    pub seed: u64,
    /// The parts to run.
    pub parts: &'a [Part],
    /// Whether other file systems are measured too.
    pub peers: bool,
}

/// The benchmark's results.
pub struct Outcome {
    /// The table.
    pub report: Report,
    /// Request counts and CPU times.
    pub facts: Vec<(String, String)>,
    /// Messages about peers that were missing or failed.
    pub failed: Vec<String>,
}

impl Bench<'_> {
    /// Runs all parts `runs` times.
    pub fn run(&self, runs: usize) -> Result<Outcome, Failure> {
        let column = |name: &str, role| nexus_bench::Subject { name: name.to_owned(), role, transport: String::new() };
        let (peers, failed) = if self.peers { Kind::installed() } else { (Vec::new(), Vec::new()) };
        let mut columns = vec![column("nexus", Role::Nexus), column("reference", Role::Local)];
        columns.extend(peers.iter().map(|kind| column(kind.name(), Role::Peer)));
        let mut outcome = Outcome { report: Report::new(columns), facts: Vec::new(), failed };
        let server = Server::start(self.directory, self.sizes.delay_ms)?;
        let client = Client::of(&server)?;
        let archive = small::archive(self.directory, self.sizes.tree_files, self.seed, self.interrupt)?;
        for run in 0..runs {
            outcome.facts.clear();
            let started = Instant::now();
            for &part in self.parts {
                if part == Part::Bill {
                    self.bill(run, &server, &mut outcome)?;
                    continue;
                }
                // Rotate which subject goes first.
                let count = peers.len() + 1;
                for place in (0..count).map(|i| (i + run) % count) {
                    match place.checked_sub(1).and_then(|i| peers.get(i).map(|kind| (i, *kind))) {
                        Some((i, kind)) => {
                            self.peer_rows(part, run, (kind, FIRST_PEER + i), &server, &archive, &mut outcome)?
                        }
                        None if part == Part::Large => self.large(run, &server, &client, &mut outcome)?,
                        None => self.untar(run, &server, &archive, &mut outcome)?,
                    }
                }
            }
            eprintln!("run {}/{runs}: {:.1} s", run + 1, started.elapsed().as_secs_f64());
        }
        Ok(outcome)
    }

    fn volume<'a>(&'a self, name: &str, server: Option<&'a Server>) -> Result<Volume<'a>, Failure> {
        let store = server.map(|server| (server, name));
        Volume::make(self.program, &self.directory.join(name), store, self.arguments, self.interrupt)
    }

    /// Unmounts a volume and removes its data, so that the next one starts with the same free space.
    fn remove(&self, name: &str, volume: Volume, server: &Server) -> Result<(), Failure> {
        drop(volume);
        let directory = self.directory.join(name);
        fs::remove_dir_all(&directory).during(|| format!("removing {}", directory.display()))?;
        server.remove(name)
    }

    /// Writes the large file, then reads it sequentially and at random.
    fn large(&self, run: usize, server: &Server, client: &Client, outcome: &mut Outcome) -> Result<(), Failure> {
        let parts = self.content(run);
        let len = self.sizes.large_bytes;
        let (name, object) = (format!("large-{run}"), format!("plain-{run}"));
        let mut volume = self.volume(&name, Some(server))?;
        let path = volume.mount_point().join("large");

        let write = |volume: &Volume| {
            drop(write_all(&path, &parts)?);
            volume.flush()
        };
        let own = || -> Result<_, Failure> {
            let before = (volume.cpu(), server.cpu());
            let took = timed(|| write(&volume))?;
            outcome.spent("sequential write", before, (volume.cpu(), server.cpu()));
            Ok(took)
        };
        // The fastest upload method depends on the server, so try both.
        let plain = || -> Result<_, Failure> {
            let before = server.cpu();
            let separate = timed(|| client.upload_separately(&object, &parts))?;
            let spent = server.cpu().saturating_sub(before);
            server.remove(&object)?;
            rustix::fs::sync();
            Ok((separate, spent, timed(|| client.upload(&object, &parts))?))
        };
        let (own, (separate, spent, multipart)) = self.both(run, own, plain)?;
        outcome.record(WRITE, Unit::Bytes(len), own, separate.min(multipart));
        let seconds = format!(
            "{:.2} s as objects of 8 MiB (of the server {:.2} s), {:.2} s as one in parts",
            separate.as_secs_f64(),
            spent.as_secs_f64(),
            multipart.as_secs_f64()
        );
        outcome.facts.push(("plain client, writing".to_owned(), seconds));
        outcome.count("sequential write", volume.requests()?);

        volume.remount_empty()?;
        let download = || -> Result<_, Failure> {
            let before = server.cpu();
            let took = timed(|| client.download(&object, len, PART as u64))?;
            Ok((took, server.cpu().saturating_sub(before)))
        };
        let own = || -> Result<_, Failure> {
            let before = (volume.cpu(), server.cpu());
            let took = timed(|| read_all(&path, len))?;
            outcome.spent("sequential read", before, (volume.cpu(), server.cpu()));
            Ok(took)
        };
        let (own, (plain, spent)) = self.both(run, own, download)?;
        let seconds = format!("{:.2} s (of the server {:.2} s)", plain.as_secs_f64(), spent.as_secs_f64());
        outcome.facts.push(("plain client, reading".to_owned(), seconds));
        outcome.record(READ, Unit::Bytes(len), own, plain);
        outcome.count("sequential read", volume.requests()?);

        volume.remount_empty()?;
        let file = File::open(&path).during(|| "opening the large file".to_owned())?;
        let (mut own, mut raw, mut raw_frame) = (Vec::new(), Vec::new(), Vec::new());
        let reads = if self.sizes.delay_ms > 0 { DELAYED_READS } else { READS as usize };
        for offset in self.offsets(run).into_iter().take(reads) {
            self.interrupt.check()?;
            let mut read = [0; SMALL];
            own.push(timed(|| file.read_exact_at(&mut read, offset).during(|| "reading at random".to_owned()))?);
            let mut bytes = Bytes::new();
            raw.push(timed(|| client.get(&object, offset..offset + SMALL as u64).map(|got| bytes = got))?);
            if bytes != read.as_slice() {
                return Err(Failure::new(format!("the mount returned wrong data at offset {offset}")));
            }
            let frame = offset / FRAME * FRAME;
            raw_frame.push(timed(|| client.get(&object, frame..len.min(frame + FRAME)).map(drop))?);
        }
        drop(file);
        let own = median(own);
        outcome.record(READ_AT, Unit::Latency, own, median(raw));
        outcome.record("S3 random read 4 KiB cold, against 64 KiB GETs", Unit::Latency, own, median(raw_frame));
        outcome.count(&format!("{reads} random reads"), volume.requests()?);
        server.remove(&object)?;
        self.remove(&name, volume, server)
    }

    /// Runs `own` and `reference`, alternating between runs which goes first.
    fn both<A, B>(
        &self,
        run: usize,
        own: impl FnOnce() -> Result<A, Failure>,
        reference: impl FnOnce() -> Result<B, Failure>,
    ) -> Result<(A, B), Failure> {
        rustix::fs::sync();
        self.interrupt.check()?;
        if run.is_multiple_of(2) {
            let own = own()?;
            rustix::fs::sync();
            Ok((own, reference()?))
        } else {
            let reference = reference()?;
            rustix::fs::sync();
            Ok((own()?, reference))
        }
    }

    /// Returns incompressible content, different in each run.
    fn content(&self, run: usize) -> Vec<Bytes> {
        let mut rng = Rng::with_seed(self.seed.wrapping_add(run as u64));
        let mut left = self.sizes.large_bytes;
        let mut parts = Vec::new();
        while left > 0 {
            let mut part = vec![0; left.min(PART as u64) as usize];
            rng.fill(&mut part);
            left -= part.len() as u64;
            parts.push(Bytes::from(part));
        }
        parts
    }

    /// Returns widely spaced offsets in random order: one in each of [`READS`] equal slices of the file.
    fn offsets(&self, run: usize) -> Vec<u64> {
        let mut rng = Rng::with_seed(!self.seed.wrapping_add(run as u64));
        let piece = self.sizes.large_bytes / READS;
        let pages = (piece / SMALL as u64).saturating_sub(1);
        let mut offsets: Vec<u64> = (0..READS)
            .map(|i| (i * piece).next_multiple_of(SMALL as u64) + rng.u64(..pages.max(1)) * SMALL as u64)
            .collect();
        rng.shuffle(&mut offsets);
        offsets
    }

    /// Unpacks small files, compared with a local volume, then reads them.
    fn untar(&self, run: usize, server: &Server, archive: &Path, outcome: &mut Outcome) -> Result<(), Failure> {
        let (remote_name, local_name) = (format!("far-{run}"), format!("near-{run}"));
        let (mut remote, local) = (self.volume(&remote_name, Some(server))?, self.volume(&local_name, None)?);
        let unpack = |volume: &Volume| time_program(self.interrupt, &mut small::unpack(archive, &volume.mount_point()));
        let own = || -> Result<_, Failure> {
            let (unpacked, _) = unpack(&remote)?;
            Ok((unpacked, unpacked + timed(|| remote.flush())?))
        };
        let ((own, stored), reference) = self.both(run, own, || unpack(&local).map(|(time, _)| time))?;
        outcome.record(UNTAR, Unit::Seconds, own, reference);
        outcome.report.record(UNTAR_STORED, Unit::Seconds, NEXUS, stored);
        outcome.count(&format!("untar of {} files", self.sizes.tree_files), remote.requests()?);
        remote.remount_empty()?;
        let files = self.sizes.tree_files;
        let read = timed(|| small::read_files(&remote.mount_point(), files, self.seed))?;
        outcome.report.record(READ_SMALL, Unit::Operations(files as u64), NEXUS, read);
        self.remove(&local_name, local, server)?;
        self.remove(&remote_name, remote, server)
    }

    /// Counts the requests that writing and reading small files takes.
    fn bill(&self, run: usize, server: &Server, outcome: &mut Outcome) -> Result<(), Failure> {
        let (name, files) = (format!("bill-{run}"), self.sizes.bill_files);
        let mut volume = self.volume(&name, Some(server))?;
        let directory = volume.mount_point().join("files");
        small::write_files(&directory, files, self.seed)?;
        rustix::fs::sync();
        volume.flush()?;
        let puts = volume.requests()?.puts;
        volume.remount_empty()?;
        let before = volume.requests()?.gets;
        small::read_files(&directory, files, self.seed)?;
        let gets = volume.requests()?.gets - before;
        let judged =
            |count: u64, most: u64| format!("{count} (≤{most}: {})", if count <= most { "met" } else { "not met" });
        let fact = format!("{files} files of 4 KiB: PUTs {}, GETs {}", judged(puts, MAX_PUTS), judged(gets, MAX_GETS));
        outcome.facts.push(("bill".to_owned(), fact));
        self.remove(&name, volume, server)
    }
}

/// The daemon's smallest read from an object, in bytes.
const FRAME: u64 = 64 << 10;

impl Outcome {
    fn record(&mut self, row: &str, unit: Unit, own: Duration, reference: Duration) {
        self.report.record(row, unit, NEXUS, own);
        self.report.record(row, unit, REFERENCE, reference);
    }

    /// Records the CPU time of the daemon and the server.
    fn spent(&mut self, what: &str, before: (Duration, Duration), after: (Duration, Duration)) {
        let seconds = |before: Duration, after: Duration| after.saturating_sub(before).as_secs_f64();
        let (daemon, server) = (seconds(before.0, after.0), seconds(before.1, after.1));
        self.facts.push((format!("processor time, {what}"), format!("daemon {daemon:.2} s, server {server:.2} s")));
    }

    /// Records request counts. Only the last run's facts are kept.
    fn count(&mut self, what: &str, requests: Requests) {
        self.facts.push((format!("requests, {what}"), format!("{} PUTs, {} GETs", requests.puts, requests.gets)));
    }
}

fn timed(work: impl FnOnce() -> Result<(), Failure>) -> Result<Duration, Failure> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed())
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

fn write_all(path: &Path, parts: &[Bytes]) -> Result<File, Failure> {
    let mut file = File::create(path).during(|| "creating the large file".to_owned())?;
    parts.iter().try_for_each(|part| file.write_all(part)).during(|| "writing the large file".to_owned())?;
    Ok(file)
}

fn read_all(path: &Path, len: u64) -> Result<(), Failure> {
    let mut file = File::open(path).during(|| "opening the large file".to_owned())?;
    let (mut buffer, mut received) = (vec![0; 1 << 20], 0);
    loop {
        match file.read(&mut buffer).during(|| "reading the large file".to_owned())? {
            0 if received == len => return Ok(()),
            0 => return Err(Failure::new(format!("the large file has {received} bytes, not {len}"))),
            read => received += read as u64,
        }
    }
}
