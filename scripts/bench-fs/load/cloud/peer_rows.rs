//! Runs the S3 workloads on peer file systems.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use clap::ValueEnum;
use nexus_bench::{Context, Failure, Unit};

use super::peer::{Kind, Mounted};
use super::server::Server;
use super::{Bench, Outcome, PART, READ, READ_AT, READ_SMALL, UNTAR, UNTAR_STORED, WRITE};
use super::{median, read_all, timed, write_all};
use crate::worker::group::time_program;
use crate::workloads::small::{self, SMALL};

/// A part of the S3 benchmark. All subjects finish one part before the next starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The large file.
    Large,
    /// The small files.
    Tree,
    /// The request cost of small files. Peers do not run it.
    Bill,
}

impl Bench<'_> {
    /// Runs one part on one peer. A failure is reported, and the benchmark continues.
    pub(super) fn peer_rows(
        &self,
        part: Part,
        run: usize,
        (kind, column): (Kind, usize),
        server: &Server,
        archive: &Path,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        let name = format!("peer-{}-{part:?}-{run}", kind.name().replace(' ', "-")).to_lowercase();
        let done =
            Mounted::make(kind, &self.directory.join(&name), server, &name, self.interrupt).and_then(|mut mounted| {
                rustix::fs::sync();
                match part {
                    Part::Large => self.peer_large(run, column, &mut mounted, outcome)?,
                    Part::Tree => self.peer_tree(column, &mut mounted, archive, outcome)?,
                    Part::Bill => {}
                }
                mounted.remove()
            });
        match done.during(|| format!("{part:?} on {}", kind.name())) {
            Ok(()) => eprintln!("{part:?} on {}: {:.1} s", kind.name(), started.elapsed().as_secs_f64()),
            Err(failure) => {
                self.interrupt.check()?;
                eprintln!("{failure}");
                outcome.failed.push(failure.to_string());
            }
        }
        Ok(())
    }

    fn peer_large(
        &self,
        run: usize,
        column: usize,
        mounted: &mut Mounted,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let (parts, len) = (self.content(run), self.sizes.large_bytes);
        let path = mounted.mount_point().join("large");
        let time = timed(|| {
            // Dropping a file ignores errors, so sync it.
            write_all(&path, &parts)?.sync_all().during(|| "syncing the large file".to_owned())?;
            mounted.stored(std::iter::once(("large".to_owned(), len)))
        })?;
        outcome.report.record(WRITE, Unit::Bytes(len), column, time);

        mounted.remount_empty()?;
        let time = timed(|| read_all(&path, len))?;
        outcome.report.record(READ, Unit::Bytes(len), column, time);

        mounted.remount_empty()?;
        let file = File::open(&path).during(|| "opening the large file".to_owned())?;
        let mut times = Vec::new();
        for offset in self.offsets(run) {
            self.interrupt.check()?;
            let mut read = [0; SMALL];
            times.push(timed(|| file.read_exact_at(&mut read, offset).during(|| "reading at random".to_owned()))?);
            let (part, at) = (offset as usize / PART, offset as usize % PART);
            if parts.get(part).and_then(|part| part.get(at..at + SMALL)) != Some(read.as_slice()) {
                return Err(Failure::new(format!("wrong data at offset {offset}")));
            }
        }
        outcome.report.record(READ_AT, Unit::Latency, column, median(times));
        Ok(())
    }

    fn peer_tree(
        &self,
        column: usize,
        mounted: &mut Mounted,
        archive: &Path,
        outcome: &mut Outcome,
    ) -> Result<(), Failure> {
        let files = self.sizes.tree_files;
        let started = Instant::now();
        let (unpacked, _) = time_program(self.interrupt, &mut small::unpack(archive, &mounted.mount_point()))?;
        mounted.stored((0..files).map(|i| (i.to_string(), SMALL as u64)))?;
        let stored = started.elapsed();
        outcome.report.record(UNTAR, Unit::Seconds, column, unpacked);
        outcome.report.record(UNTAR_STORED, Unit::Seconds, column, stored);
        mounted.remount_empty()?;
        let read = timed(|| small::read_files(&mounted.mount_point(), files, self.seed))?;
        outcome.report.record(READ_SMALL, Unit::Operations(files as u64), column, read);
        Ok(())
    }
}
