//! What the benchmarks of snapshots, services and remote mounts share. Each consists of parts that mount volumes of their own.

pub mod volume;

use std::path::Path;
use std::time::Instant;

use nexus_bench::{Context, Failure, Report, Role};
use tempfile::TempDir;

use crate::Run;
use crate::interrupt::Interrupt;

/// What all parts share.
pub struct Bench<'a, S> {
    /// The command line.
    pub options: &'a Run,
    /// The path of `nexus-fuse`.
    pub program: &'a Path,
    /// The working directory.
    pub directory: &'a Path,
    /// The FUSE transport of all volumes.
    pub transport: &'a str,
    /// Signals that the user wants to stop.
    pub interrupt: &'a Interrupt,
    /// The size of each workload.
    pub sizes: S,
    /// Runs of each workload.
    pub runs: usize,
}

/// The benchmark's results.
#[derive(Default)]
pub struct Outcome {
    /// The tables, with their titles.
    pub tables: Vec<(String, Report)>,
    /// Results that are not times, and why a peer is missing.
    pub facts: Vec<(String, String)>,
    /// Messages about parts that failed.
    pub failed: Vec<String>,
}

impl<S> Bench<'_, S> {
    /// Runs a part, and adds its failure to the outcome. Fails only if an earlier part was interrupted.
    pub fn attempt(
        &self,
        name: &str,
        outcome: &mut Outcome,
        part: impl FnOnce(&mut Outcome) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.interrupt.check()?;
        let started = Instant::now();
        if let Err(failure) = part(outcome).during(|| name.to_owned()) {
            eprintln!("{failure}");
            outcome.failed.push(failure.to_string());
        }
        eprintln!("{name}: {:.1} s", started.elapsed().as_secs_f64());
        Ok(())
    }

    /// Describes a column of a table.
    pub fn column(&self, name: &str, role: Role) -> nexus_bench::Subject {
        nexus_bench::Subject { name: name.to_owned(), role, transport: self.transport.to_owned() }
    }

    /// Creates a directory that is removed on drop.
    pub fn scratch(&self) -> Result<TempDir, Failure> {
        tempfile::tempdir_in(self.directory).during(|| format!("creating a directory in {}", self.directory.display()))
    }
}

/// Returns the subjects with their indexes, in an order that rotates with `run`.
pub fn in_turn<T>(subjects: &[T], run: usize) -> impl Iterator<Item = (usize, &T)> {
    subjects.iter().enumerate().cycle().skip(run).take(subjects.len())
}

/// Formats a number of files with thousands separators.
pub fn file_count(files: u64) -> String {
    let mut digits = files.to_string();
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    format!("{digits} files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_counts_have_thousands_separators() {
        let counts = [200, 1_000, 100_000, 1_000_000].map(file_count);
        assert_eq!(counts, ["200 files", "1,000 files", "100,000 files", "1,000,000 files"]);
    }

    #[test]
    fn each_run_starts_with_the_next_subject() {
        let order = |run| in_turn(&['a', 'b', 'c'], run).map(|(i, _)| i).collect::<Vec<_>>();
        assert_eq!([0, 1, 5].map(order), [[0, 1, 2], [1, 2, 0], [2, 0, 1]]);
    }
}
