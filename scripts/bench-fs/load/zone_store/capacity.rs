//! Fills a zone with more than its members' disks hold, verifies it without its writer, and measures the bucket.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use fastrand::Rng;
use nexus_bench::{Context, Failure, Report, Role, Unit};
use nexus_harness::close::close;

use super::Bench;
use super::systems::{Minio, ZoneSetup, start_zone};
use crate::remote::checked;
use crate::scenario::Outcome;

const MB: u64 = 1_000_000;
const DISK_MB: u64 = 500;
const FILE_MB: u64 = 100;
/// The most that the bucket may hold, relative to the content.
const MAX_RATIO: f64 = 1.2;

/// Runs once, with default settings.
pub fn run(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let minio = Minio::start(bench)?;
    let setup = ZoneSetup { mode: "strong", commit: "sync", store: Some(&minio), disk_mib: Some((DISK_MB * MB) >> 20) };
    let [_leader, writer, reader] = checked(start_zone(bench, &setup))?;
    let content_mb = bench.sizes.content_mb;
    let mut report = Report::new(vec![bench.column("nexus", Role::Nexus)]);

    let started = Instant::now();
    each_file(bench, &writer.zone(), write)?;
    writer.flush()?;
    report.record("write and upload", Unit::Bytes(content_mb * MB), 0, started.elapsed());
    drop(writer);
    let started = Instant::now();
    each_file(bench, &reader.zone(), verify)?;
    report.record("read and verify, without the writer", Unit::Bytes(content_mb * MB), 0, started.elapsed());

    let bucket_bytes = minio.bucket_bytes()?;
    let ratio = bucket_bytes as f64 / (content_mb * MB) as f64;
    outcome.tables.push((format!("{content_mb} MB on three members with {DISK_MB} MB of disk each"), report));
    outcome.facts.push(("bucket".to_owned(), format!("{} MB, {ratio:.3} times the content", bucket_bytes / MB)));
    if !(1.0..=MAX_RATIO).contains(&ratio) {
        return Err(Failure::new(format!("the bucket holds {ratio:.3} times the content, not 1 to {MAX_RATIO} times")));
    }
    Ok(())
}

/// Calls `work` with the path of each file, and the numbers of its blocks.
fn each_file(bench: &Bench<'_>, dir: &Path, work: fn(&Path, Range<u64>) -> io::Result<()>) -> Result<(), Failure> {
    let total = bench.sizes.content_mb;
    for first in (0..total).step_by(FILE_MB as usize) {
        bench.interrupt.check()?;
        let path = dir.join(format!("from {first} MB"));
        work(&path, first..total.min(first + FILE_MB)).during(|| path.display().to_string())?;
    }
    Ok(())
}

/// One MB that does not compress, and differs from all others.
fn block(number: u64) -> Vec<u8> {
    let mut bytes = vec![0; MB as usize];
    Rng::with_seed(number).fill(&mut bytes);
    bytes
}

fn write(path: &Path, blocks: Range<u64>) -> io::Result<()> {
    let mut file = File::create(path)?;
    for number in blocks {
        file.write_all(&block(number))?;
    }
    close(file)
}

fn verify(path: &Path, blocks: Range<u64>) -> io::Result<()> {
    let mut file = File::open(path)?;
    let mut read = vec![0; MB as usize];
    for number in blocks {
        file.read_exact(&mut read)?;
        if read != block(number) {
            return Err(io::Error::other(format!("block {number} is not what was written")));
        }
    }
    Ok(())
}
