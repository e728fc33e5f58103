//! `nexus-fuse warmup`, `evict` and `du`: what is kept on this disk of content that is in the cloud.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::ByteSize;

use super::place::{Kind, ask, walk};
use crate::cli::find;
use crate::cli::progress::{end_progress, progress};
use crate::control::{Reply, Request};

/// Arguments of all three.
#[derive(Args, Debug, Clone)]
pub struct PathsArgs {
    /// Files, and directories with all below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

/// Arguments of `du`.
#[derive(Args, Debug, Clone)]
pub struct DuArgs {
    /// Show what is kept on this disk; required, as there is nothing else to show yet
    #[arg(long, required = true)]
    pub cached: bool,
    /// Files, and directories with all below them
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
}

pub const WARMUP_HELP: &str = "\
Examples:
  nexus-fuse warmup /mnt/nexus/project
  nexus-fuse warmup /mnt/nexus/a /mnt/nexus/b && umount-the-network

Fetches what is in a bucket and not yet in the cache on this disk. Refused if it does not fit
(--store-cache of `mount`). If you run it again, it only fetches what is missing.

In a zone, this node gets copies of what other members wrote, and can read it without them. Zones
below a directory are not entered: name them, too.";

pub const EVICT_HELP: &str = "\
Examples:
  nexus-fuse evict /mnt/nexus/project

Removes these files from the cache on this disk, with other files that share objects with them.
What is not in its bucket yet stays, and so do copies of what other members of a zone wrote.";

pub const DU_HELP: &str = "\
Examples:
  nexus-fuse du --cached /mnt/nexus/project
  nexus-fuse du --cached /mnt/nexus/*

Prints for each argument, with all below it: bytes in all (without holes), on this disk as well as
in their store, and only on this disk (not in their bucket yet).";

/// Sums.
#[derive(Clone, Copy, Default)]
struct Sums {
    bytes: u64,
    cached: u64,
    only_here: u64,
    of_others: u64,
    limit: Option<u64>,
}

fn sums(path: &Path) -> Result<Sums, String> {
    let (volume, path) = find::containing_zones(path)?;
    let mut sums = Sums::default();
    walk(&path, &mut |inodes, kind| {
        if kind == Kind::Directories {
            return Ok(());
        }
        match ask(&volume, &Request::Residency { inodes: inodes.to_vec() })? {
            Reply::Residency { bytes, cached, only_here, of_others, limit } => {
                sums.bytes += bytes;
                sums.cached += cached;
                sums.only_here += only_here;
                sums.of_others += of_others;
                sums.limit = limit;
                Ok(())
            }
            other => Err(find::unexpected(&other)),
        }
    })?;
    Ok(sums)
}

/// Tells what is here.
pub fn du(args: &DuArgs) -> Result<String, String> {
    let mut lines = vec![format!("{:>10} {:>10} {:>10}", "in all", "here", "only here")];
    for path in &args.paths {
        let Sums { bytes, cached, only_here, .. } = sums(path)?;
        let text = |bytes| ByteSize(bytes).to_string();
        lines.push(format!(
            "{:>10} {:>10} {:>10} {}",
            text(bytes),
            text(cached),
            text(only_here),
            nexus_kernel::text::printable(path)
        ));
    }
    Ok(lines.join("\n"))
}

/// Fetches what is not here.
pub fn warmup(args: &PathsArgs) -> Result<String, String> {
    let (mut all, mut wanted, mut limit) = (0u64, 0u64, None);
    for path in &args.paths {
        let sums = sums(path)?;
        all = all.saturating_add(sums.bytes);
        wanted = wanted.saturating_add(sums.bytes.saturating_sub(sums.only_here + sums.of_others));
        limit = limit.or(sums.limit);
    }
    if let Some(limit) = limit.filter(|limit| wanted > *limit) {
        return Err(format!(
            "{} do not fit into the cache, which holds {} at the most: name less, or mount with a larger --store-cache",
            ByteSize(wanted),
            ByteSize(limit)
        ));
    }
    let mut done = 0u64;
    for path in &args.paths {
        let (volume, path) = find::containing_zones(path)?;
        walk(&path, &mut |inodes, kind| {
            let mut next = (kind == Kind::Files).then_some((0, 0));
            while let Some((file, offset)) = next {
                next = match ask(&volume, &Request::Warm { inodes: inodes.to_vec(), file, offset })? {
                    Reply::Warmed { bytes, next } => {
                        done += bytes;
                        next
                    }
                    other => return Err(find::unexpected(&other)),
                };
                progress(&format!("{} of {}", ByteSize(done), ByteSize(all)));
            }
            Ok(())
        })?;
    }
    end_progress(done > 0);
    Ok(format!("{} are on this disk", ByteSize(done)))
}

/// Throws out what is here.
pub fn evict(args: &PathsArgs) -> Result<String, String> {
    let (mut bytes, mut kept) = (0u64, 0u64);
    for path in &args.paths {
        kept = kept.saturating_add(sums(path)?.only_here);
        let (volume, path) = find::containing_zones(path)?;
        walk(&path, &mut |inodes, kind| {
            if kind == Kind::Directories {
                return Ok(());
            }
            match ask(&volume, &Request::Evict { inodes: inodes.to_vec() })? {
                Reply::Evicted { bytes: more } => {
                    bytes += more;
                    Ok(())
                }
                other => Err(find::unexpected(&other)),
            }
        })?;
    }
    let kept = match kept {
        0 => String::new(),
        kept => format!("; {} that are only here stay", ByteSize(kept)),
    };
    Ok(format!("{} thrown out{kept}", ByteSize(bytes)))
}
