//! Numbered, incompressible 4 KiB files for the small-file workloads.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use fastrand::Rng;
use nexus_bench::{Context, Failure};

use crate::interrupt::Interrupt;
use crate::worker::group::time_program;

/// The size of a small file, in bytes.
pub const SMALL: usize = 4096;

/// The content of a small file.
fn small(i: usize, seed: u64) -> Vec<u8> {
    let mut content = vec![0; SMALL];
    Rng::with_seed(seed.wrapping_mul(1 << 32).wrapping_add(i as u64)).fill(&mut content);
    content
}

/// Creates `directory` and writes the first `count` files to it.
pub fn write_files(directory: &Path, count: usize, seed: u64) -> Result<(), Failure> {
    fs::create_dir_all(directory).during(|| format!("creating {}", directory.display()))?;
    for i in 0..count {
        fs::write(directory.join(i.to_string()), small(i, seed)).during(|| format!("writing small file {i}"))?;
    }
    Ok(())
}

/// Reads the first `count` files in order, and verifies their content.
pub fn read_files(directory: &Path, count: usize, seed: u64) -> Result<(), Failure> {
    for i in 0..count {
        let read = fs::read(directory.join(i.to_string())).during(|| format!("reading small file {i}"))?;
        if read != small(i, seed) {
            return Err(Failure::new(format!("small file {i} is not what was written")));
        }
    }
    Ok(())
}

/// Creates a tar archive of the first `count` files in `directory`. It has no directories, because s3fs cannot create one
/// on the test server.
pub fn archive(directory: &Path, count: usize, seed: u64, interrupt: &Interrupt) -> Result<PathBuf, Failure> {
    let tree = directory.join("tree");
    write_files(&tree, count, seed)?;
    let archive = directory.join("tree.tar");
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(&archive).arg("-C").arg(&tree).args((0..count).map(|i| i.to_string()));
    time_program(interrupt, &mut tar)?;
    fs::remove_dir_all(&tree).during(|| "removing the tree".to_owned())?;
    Ok(archive)
}

/// Returns the command that unpacks `archive` into `directory`.
pub fn unpack(archive: &Path, directory: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(archive).arg("-C").arg(directory);
    tar
}

/// Reads tar and `archive` into the page cache. After a cold step, unpacking would otherwise wait for the disk.
pub fn preload(archive: &Path, interrupt: &Interrupt) -> Result<(), Failure> {
    fs::read(archive).during(|| format!("reading {}", archive.display()))?;
    time_program(interrupt, Command::new("tar").arg("--version")).map(drop)
}
