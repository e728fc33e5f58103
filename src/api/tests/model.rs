//! Runs the same random calls on a volume and, through `std::fs`, on a host directory.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::volume;
use crate::{Fs, OpenOptions};

/// None leads above the top directory, where the host would go on.
const PATHS: [&str; 12] = ["a", "b", "c", "a/", "b/", "a/a", "a/b", "b/a", "a/b/c", "./c", "a//b", "a/../b"];
const TARGETS: [&str; 5] = ["a", "b", "c", "a/b", "missing"];

/// Uses an open file of either kind.
fn exercise(mut file: impl Read + Write + Seek, seed: u64) -> String {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut step = || match random.u8(..5) {
        0 => file.write(&[random.u8(..); 3]).map(|count| vec![count as u8]),
        1 => {
            let mut bytes = Vec::new();
            Read::by_ref(&mut file).take(4).read_to_end(&mut bytes).map(|_| bytes)
        }
        2 => file.seek(SeekFrom::Start(random.u64(..9))).map(|at| vec![at as u8]),
        3 => file.seek(SeekFrom::Current(random.i64(-4..4))).map(|at| vec![at as u8]),
        _ => file.seek(SeekFrom::End(random.i64(-4..4))).map(|at| vec![at as u8]),
    };
    (0..6).map(|_| outcome(step())).collect()
}

fn outcome<T: std::fmt::Debug>(result: io::Result<T>) -> String {
    format!("{:?}", result.map_err(|error| error.kind()))
}

fn is_ancestor(dir: &Path, of: &Path) -> bool {
    let paths = dir.canonicalize().and_then(|dir| Ok((dir, of.with_file_name("").canonicalize()?)));
    paths.is_ok_and(|(dir, parent)| parent.starts_with(dir))
}

fn sorted<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    items.sort();
    items
}

/// Makes one call on both sides, and returns what it was and both outcomes.
fn step(fs: &Fs, top: &Path, random: &mut fastrand::Rng) -> (String, String, String) {
    let (path, other) = (random.choice(PATHS).unwrap(), random.choice(PATHS).unwrap());
    let (host, host_other, target) = (top.join(path), top.join(other), random.choice(TARGETS).unwrap());
    macro_rules! both {
        ($ours:expr, $theirs:expr) => {
            (format!("{} with {path}, {other}, {target}", stringify!($ours)), outcome($ours), outcome($theirs))
        };
    }
    macro_rules! describe {
        ($found:expr) => {
            $found.map(|found| (found.mode(), (!found.is_dir()).then(|| (found.len(), found.nlink()))))
        };
    }
    match random.u8(..17) {
        0 => both!(fs.write(path, other), std::fs::write(host, other)),
        1 => both!(fs.read(path), std::fs::read(host)),
        2 => both!(fs.create_dir(path), std::fs::create_dir(host)),
        3 => both!(fs.create_dir_all(path).is_ok().then_some(()).ok_or(io::Error::other("")), {
            std::fs::create_dir_all(host).map_err(io::Error::other)
        }),
        4 => both!(fs.remove_file(path), std::fs::remove_file(host)),
        5 => both!(fs.remove_dir(path), std::fs::remove_dir(host)),
        // With a slash, `std` empties the target of a link before it fails.
        6 if !path.ends_with('/') && !path.contains("..") => {
            both!(fs.remove_dir_all(path), std::fs::remove_dir_all(host))
        }
        // Where two errors apply, POSIX allows either.
        7 if !is_ancestor(&host_other, &host) => both!(fs.rename(path, other), std::fs::rename(host, host_other)),
        8 => both!(fs.symlink(target, path), std::os::unix::fs::symlink(target, host)),
        9 => both!(fs.read_link(path), std::fs::read_link(host)),
        10 => both!(describe!(fs.metadata(path)), describe!(std::fs::metadata(host))),
        11 => both!(describe!(fs.symlink_metadata(path)), describe!(std::fs::symlink_metadata(host))),
        12 if !host.is_dir() || host_other.symlink_metadata().is_err() => {
            both!(fs.hard_link(path, other), std::fs::hard_link(host, host_other))
        }
        13 => both!(
            fs.canonicalize(path),
            std::fs::canonicalize(host).map(|found| Path::new("/").join(found.strip_prefix(top).unwrap()))
        ),
        14 => both!(
            fs.read_dir(path).map(|all| sorted(all.map(|entry| entry.unwrap().file_name()))),
            std::fs::read_dir(host).map(|all| sorted(all.map(|entry| entry.unwrap().file_name())))
        ),
        // Only `std` opens directories.
        _ if host.is_dir() => both!(fs.exists(path), std::fs::exists(host)),
        _ => {
            let (seed, [read, write, append, truncate, create, new]) =
                (random.u64(..), [2, 2, 4, 4, 2, 6].map(|odds| random.u8(..odds) == 0));
            macro_rules! with {
                ($options:expr) => {
                    $options.read(read).write(write).append(append).truncate(truncate).create(create).create_new(new)
                };
            }
            both!(
                with!(OpenOptions::new()).open(fs, path).map(|file| exercise(file, seed)),
                with!(std::fs::OpenOptions::new()).open(host).map(|file| exercise(file, seed))
            )
        }
    }
}

#[test]
fn every_call_has_the_outcome_that_it_has_in_std() {
    let ((_dir, fs), host) = (volume(), tempfile::tempdir().unwrap());
    let mut differences = Vec::new();
    for seed in 0..60 {
        let (name, mut random) = (seed.to_string(), fastrand::Rng::with_seed(seed));
        let top = host.path().canonicalize().unwrap().join(&name);
        std::fs::create_dir(&top).and(fs.create_dir(&name)).unwrap();
        let fs = fs.subtree(name).unwrap();
        let mut steps = (0..100).map(|_| step(&fs, &top, &mut random));
        differences.extend(steps.find(|(_, ours, theirs)| ours != theirs).map(|found| format!("{seed}: {found:?}")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
