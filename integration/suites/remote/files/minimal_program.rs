//! The program that `minimal.rs` builds. It runs one step of a large workload, and prints its peak memory in KiB.

use std::io::{self, Read, Write};

use nexus::{File, Fs};

const DIRECTORIES: usize = 100;
const FILES: usize = 1000;
const BLOCKS: usize = 4096;
const BLOCK_BYTES: usize = 64 << 10;

fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let fs = Fs::open(&arguments[1])?;
    match arguments[2].as_str() {
        "fill" => fill(&fs).and_then(|()| fs.close())?,
        "crash" => overwrite(&fs).map(|()| std::mem::forget(fs))?,
        _ => verify_and_empty(&fs).and_then(|()| fs.close())?,
    }
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or(io::ErrorKind::NotFound)?;
    println!("{}", peak.trim_end_matches("kB").trim());
    Ok(())
}

/// Writes 100,000 small files and one of 256 MiB.
fn fill(fs: &Fs) -> io::Result<()> {
    for dir in 0..DIRECTORIES {
        fs.create_dir_all(format!("tree/{dir}"))?;
        (0..FILES).try_for_each(|file| fs.write(format!("tree/{dir}/{file}"), [file as u8; 500]))?;
    }
    let mut large = File::create(fs, "large")?;
    (0..BLOCKS).try_for_each(|block| large.write_all(&[block as u8; BLOCK_BYTES]))?;
    large.close()
}

/// Leaves synced changes under a snapshot for the next start to recover.
fn overwrite(fs: &Fs) -> io::Result<()> {
    fs.create_snapshot("tree", "before")?;
    for dir in 0..DIRECTORIES {
        (1..FILES / 10).try_for_each(|file| fs.write(format!("tree/{dir}/{file}"), [file as u8; 500]))?;
        let mut first = File::create(fs, format!("tree/{dir}/0"))?;
        first.write_all(&[0; 100_000])?;
        first.sync_all()?;
    }
    Ok(())
}

fn verify_and_empty(fs: &Fs) -> io::Result<()> {
    for dir in 0..DIRECTORIES {
        assert_eq!(fs.read_dir(format!("tree/{dir}"))?.count(), FILES);
        assert_eq!(fs.metadata(format!("tree/{dir}/0"))?.len(), 100_000);
        for file in 1..FILES {
            assert_eq!(fs.read(format!("tree/{dir}/{file}"))?, [file as u8; 500]);
        }
    }
    let (mut large, mut found) = (File::open(fs, "large")?, vec![0; BLOCK_BYTES]);
    for block in 0..BLOCKS {
        large.read_exact(&mut found)?;
        assert!(found == [block as u8; BLOCK_BYTES]);
    }
    fs.remove_snapshot("before")?;
    fs.remove_dir_all("tree")?;
    fs.remove_file("large")?;
    large.close()?;
    let volume = fs.volume().ok_or(io::ErrorKind::Unsupported)?;
    Ok(volume.reclaim().map(drop)?)
}
