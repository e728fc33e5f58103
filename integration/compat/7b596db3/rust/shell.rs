//! Runs commands from standard input on a volume or a server, with the same code for both.
//!
//! `shell DATA_DIR` opens a volume, and `NEXUS_TOKEN=... shell HOST:PORT` connects to a server.

use std::error::Error;
use std::io;

use nexus::Fs;
use nexus::kernel::util::text::printable;
use nexus::snapshots::{Changes, MergeOptions, PathFilter, Saved};

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let target = std::env::args().nth(1).ok_or("usage: shell DATA_DIR, or shell HOST:PORT with NEXUS_TOKEN set")?;
    let fs = match std::env::var("NEXUS_TOKEN") {
        Ok(token) => Fs::connect(&target, &token)?,
        Err(_) => Fs::open(&target)?,
    };
    for line in io::stdin().lines() {
        match run(&fs, &line?) {
            Ok(output) => output.iter().for_each(|line| println!("{}", printable(line))),
            Err(error) => println!("{:?}: {error}", error.kind()),
        }
    }
    Ok(fs.close()?)
}

/// Runs one command, and returns its output.
fn run(fs: &Fs, line: &str) -> io::Result<Vec<String>> {
    let nothing = |()| Vec::new();
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["ls", dir] => fs.read_dir(dir)?.map(|entry| Ok(entry?.file_name().display().to_string())).collect(),
        ["cat", path] => Ok(fs.read_to_string(path)?.lines().map(str::to_owned).collect()),
        ["write", path, text] => fs.write(path, text).map(nothing),
        ["mkdir", dir] => fs.create_dir_all(dir).map(nothing),
        ["ln", target, link] => fs.symlink(target, link).map(nothing),
        ["mv", from, to] => fs.rename(from, to).map(nothing),
        ["rm", path] => fs.remove_file(path).map(nothing),
        ["snapshot", "create", dir, name] => fs.create_snapshot(dir, name).map(nothing),
        ["snapshot", "ls"] => fs.snapshots().map(names),
        ["snapshot", "cat", name, path] => Ok(vec![fs.open_snapshot(name)?.read_to_string(path)?]),
        ["snapshot", "restore", name] => Ok(vec![format!("{} changed", fs.restore_snapshot(name)?.changed)]),
        ["snapshot", "rm", name] => fs.remove_snapshot(name).map(nothing),
        ["branch", "create", dir, name] => fs.create_branch(dir, name).map(nothing),
        ["branch", "ls"] => fs.branches().map(names),
        ["branch", "rm", name] => fs.remove_branch(name).map(nothing),
        ["diff", name] => fs.diff(name, &PathFilter::default()).map(describe),
        ["merge", name] => fs.merge(name, &MergeOptions::default()).map(describe),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "unknown command")),
    }
}

fn names(all: Vec<Saved>) -> Vec<String> {
    all.into_iter().map(|one| one.name).collect()
}

fn describe(report: Changes) -> Vec<String> {
    let changes = report.changes.iter().map(|change| format!("{:?} {}", change.status, change.path.display()));
    changes.chain(report.conflicts.iter().map(|one| format!("{:?} {}", one.kind, one.path.display()))).collect()
}
