//! Workloads that are programs: tar, cp, grep, find, rm, git, cargo, SQLite.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nexus_bench::{Context, CrateTree, Failure, History, Tree, Unit};

use crate::interrupt::Interrupt;
use crate::worker::group::time_program;
use crate::workloads::{Bench, Cache, Record, Sizes, small};

/// The programs' inputs, generated once outside the subjects.
pub struct Inputs {
    /// The tree as a tar archive, so that every subject unpacks the same files.
    pub archive: PathBuf,
    /// A bare repository.
    pub repository: Option<PathBuf>,
    /// Where scripts are written.
    directory: PathBuf,
    /// Whether cargo is installed.
    pub has_cargo: bool,
}

/// Variables that would redirect git or cargo, or change their work.
const IGNORED_VARIABLES: [&str; 11] = [
    "GIT_DIR",
    "GIT_WORK_TREE",
    "GIT_INDEX_FILE",
    "CARGO_TARGET_DIR",
    "CARGO_BUILD_TARGET_DIR",
    "CARGO_BUILD_TARGET",
    "CARGO_ENCODED_RUSTFLAGS",
    "CARGO_INCREMENTAL",
    "RUSTFLAGS",
    "RUSTC_WRAPPER",
    "RUSTC_WORKSPACE_WRAPPER",
];

/// Returns a command that is independent of the user's settings for git and cargo.
pub fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    for variable in IGNORED_VARIABLES {
        command.env_remove(variable);
    }
    // Keep the user's git configuration out of the workload.
    command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    command
}

fn is_installed(name: &str) -> bool {
    let here = program(name).arg("--version").output().is_ok_and(|output| output.status.success());
    if !here {
        eprintln!("{name} is not installed: skipping its row");
    }
    here
}

impl Inputs {
    /// Generates the inputs in `directory`.
    pub fn make(directory: &Path, sizes: Sizes, seed: u64, interrupt: &Interrupt) -> Result<Self, Failure> {
        let source = directory.join("source");
        Tree::plan(seed, sizes.tree_files)
            .write(&source.join("tree"))
            .during(|| format!("writing the tree to {}", source.display()))?;
        let archive = directory.join("tree.tar");
        let mut command = program("tar");
        command.arg("-cf").arg(&archive).arg("-C").arg(&source).arg("tree");
        time_program(interrupt, &mut command)?;
        fs::remove_dir_all(&source).during(|| format!("removing {}", source.display()))?;
        let repository = if is_installed("git") { Some(repository(directory, sizes, seed, interrupt)?) } else { None };
        Ok(Inputs { archive, repository, directory: directory.to_owned(), has_cargo: is_installed("cargo") })
    }
}

fn repository(directory: &Path, sizes: Sizes, seed: u64, interrupt: &Interrupt) -> Result<PathBuf, Failure> {
    let (stream, path) = (directory.join("history"), directory.join("repository.git"));
    let history = History { seed, files: sizes.clone_files, commits: sizes.clone_commits };
    let written = File::create(&stream).and_then(|file| {
        let mut file = std::io::BufWriter::new(file);
        history.write(&mut file)?;
        std::io::Write::flush(&mut file)
    });
    written.during(|| format!("writing {}", stream.display()))?;
    time_program(interrupt, program("git").args(["init", "--quiet", "--bare"]).arg(&path))?;
    let input = File::open(&stream).during(|| format!("opening {}", stream.display()))?;
    let git = || {
        let mut command = program("git");
        command.arg("-C").arg(&path);
        command
    };
    time_program(interrupt, git().args(["fast-import", "--quiet", "--done"]).stdin(Stdio::from(input)))?;
    time_program(interrupt, git().args(["symbolic-ref", "HEAD", "refs/heads/main"]))?;
    fs::remove_file(&stream).during(|| format!("removing {}", stream.display()))?;
    Ok(path)
}

impl Bench {
    /// tar, cp, grep, find and rm.
    pub fn tree(&self, dir: &Path, record: &mut Record<'_>) -> Result<(), Failure> {
        let archive = self.inputs.archive.display().to_string();
        let needles = self.sizes.tree_files.div_ceil(100);
        // Dropping caches also evicts the program itself. `--version` reloads it before the timed run.
        let mut step = |name: &str, cache: Cache, words: &[&str]| -> Result<Vec<u8>, Failure> {
            let (first, arguments) = words.split_first().ok_or_else(|| Failure::new("no program"))?;
            cache.prepare()?;
            time_program(&self.interrupt, program(first).arg("--version"))?;
            let mut command = program(first);
            command.args(arguments).current_dir(dir);
            let (time, output) = time_program(&self.interrupt, &mut command)?;
            record(name, Unit::Seconds, time);
            Ok(output.stdout)
        };
        small::preload(&self.inputs.archive, &self.interrupt)?;
        step("untar", Cache::AsIs, &["tar", "-xf", &archive])?;
        step("cp -r", Cache::AsIs, &["cp", "-r", "tree", "copy"])?;
        for (name, cache) in [("grep -r cold", Cache::Nothing), ("grep -r warm", Cache::AsIs)] {
            let found = step(name, cache, &["grep", "-r", Tree::NEEDLE, "tree"])?;
            let lines = found.iter().filter(|b| **b == b'\n').count();
            if lines != needles {
                return Err(Failure::new(format!("grep found {lines} lines of {needles}")));
            }
        }
        for (name, cache) in [("find cold", Cache::NoInodes), ("find warm", Cache::AsIs)] {
            // The size makes it stat every file.
            step(name, cache, &["find", "tree", "-size", "+100M"])?;
        }
        step("rm -rf", Cache::AsIs, &["rm", "-rf", "copy"])?;
        Ok(())
    }

    /// git clone and cargo build.
    pub fn development(&self, dir: &Path, record: &mut Record<'_>) -> Result<(), Failure> {
        if let Some(repository) = &self.inputs.repository {
            let url = format!("file://{}", repository.display());
            Cache::AsIs.prepare()?;
            let mut clone = program("git");
            clone.args(["clone", "--quiet", &url, "clone"]).current_dir(dir);
            let (time, _) = time_program(&self.interrupt, &mut clone)?;
            self.git_status(&dir.join("clone"))?;
            record("git clone", Unit::Seconds, time);
        }
        if self.inputs.has_cargo {
            let root = dir.join("crates");
            self.sizes.crates.write(&root).during(|| format!("writing crates to {}", root.display()))?;
            record("cargo build", Unit::Seconds, self.cargo_build(&root)?);
        }
        Ok(())
    }

    /// Times untar in `root`, and the build of the generated crates in its directory `crates`. Removes what both wrote.
    pub fn untar_and_build(&self, root: &Path, record: &mut Record<'_>) -> Result<(), Failure> {
        let remove = |path: &str| fs::remove_dir_all(root.join(path)).during(|| format!("removing {path}"));
        small::preload(&self.inputs.archive, &self.interrupt)?;
        Cache::AsIs.prepare()?;
        record(
            "untar",
            Unit::Seconds,
            time_program(&self.interrupt, &mut small::unpack(&self.inputs.archive, root))?.0,
        );
        if self.inputs.has_cargo {
            // Reloads the compiler, which would otherwise be read from disk during the timed build.
            time_program(&self.interrupt, program("rustc").arg("--version"))?;
            record("cargo build", Unit::Seconds, self.cargo_build(&root.join("crates"))?);
            remove("crates/target")?;
        }
        remove("tree")
    }

    /// Times `git status` in a clone, which must have no changes.
    pub fn git_status(&self, clone: &Path) -> Result<Duration, Failure> {
        let mut status = program("git");
        status.args(["status", "--porcelain"]).current_dir(clone);
        let (time, output) = time_program(&self.interrupt, &mut status)?;
        if !output.stdout.is_empty() {
            let words = String::from_utf8_lossy(&output.stdout).into_owned();
            return Err(Failure::new(format!("git reports changes in a fresh clone: {words}")));
        }
        Ok(time)
    }

    /// Times the build of the generated crates in `root`, and runs their program.
    pub fn cargo_build(&self, root: &Path) -> Result<Duration, Failure> {
        Cache::AsIs.prepare()?;
        let mut build = program("cargo");
        build.args(["build", "--offline", "--quiet", "--target-dir", "target"]).current_dir(root);
        let (time, _) = time_program(&self.interrupt, &mut build)?;
        time_program(&self.interrupt, &mut Command::new(root.join("target/debug").join(CrateTree::PROGRAM)))?;
        Ok(time)
    }

    /// Times one insert per transaction, in the given SQLite journal mode.
    pub fn sqlite(&self, dir: &Path, mode: &str, record: &mut Record<'_>) -> Result<(), Failure> {
        let script = self.inputs.directory.join(format!("{mode}.sql"));
        fs::write(&script, sql(mode, self.sizes.transactions)).during(|| format!("writing {}", script.display()))?;
        let database = dir.join(mode);
        let input = File::open(&script).during(|| format!("opening {}", script.display()))?;
        let mut command = sqlite_command();
        command.arg(&database).stdin(Stdio::from(input));
        Cache::AsIs.prepare()?;
        let (time, _) = time_program(&self.interrupt, &mut command)?;
        let name = if mode == "wal" { "SQLite WAL" } else { "SQLite rollback" };
        let unit = Unit::Operations(self.sizes.transactions);
        record(&format!("{name}, one insert each"), unit, time);
        Ok(())
    }
}

/// Returns a script with one statement per line. Each insert is its own transaction.
fn sql(mode: &str, transactions: u64) -> String {
    let mut script = format!(
        "PRAGMA journal_mode={mode};\nPRAGMA synchronous=FULL;\n\
         CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT, data BLOB);\n"
    );
    for row in 0..transactions {
        script.push_str(&format!("INSERT INTO t(name, data) VALUES ('row {row}', zeroblob(200));\n"));
    }
    script
}

/// The `sqlite3` shell, or Python with the module of that name.
fn sqlite_command() -> Command {
    let shell = Command::new("sqlite3").arg("-version").output();
    if shell.is_ok_and(|output| output.status.success()) {
        let mut command = Command::new("sqlite3");
        command.arg("-bail");
        return command;
    }
    let mut command = Command::new("python3");
    command.args([
        "-c",
        "import sqlite3, sys\n\
         db = sqlite3.connect(sys.argv[1], isolation_level=None)\n\
         for line in sys.stdin: db.execute(line)\n\
         db.close()",
    ]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_insert_is_a_transaction() {
        let script = sql("wal", 3);
        assert_eq!(script.matches("INSERT INTO").count(), 3);
        assert!(!script.contains("BEGIN"));
        assert!(script.starts_with("PRAGMA journal_mode=wal;\nPRAGMA synchronous=FULL;\n"));
    }
}
