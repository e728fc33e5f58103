//! Runs fsx (from crates.io): random reads, writes, mmaps, truncations, hole punches and copies on one file, checked
//! against a copy in memory. Each profile stresses one feature.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// An fsx configuration.
#[derive(Clone, Copy)]
struct Profile {
    name: &'static str,
    file_kib: u64,
    op_kib: u64,
    align: u64,
    /// The fraction of the standard number of operations that this profile runs.
    share: f64,
    /// Weights of operations other than read, write and truncate.
    weights: &'static str,
}

const PROFILES: [Profile; 6] = [
    Profile { name: "plain", file_kib: 256, op_kib: 64, align: 1, share: 1.0, weights: "mapread = 0\nmapwrite = 0" },
    Profile {
        name: "mmap",
        file_kib: 256,
        op_kib: 64,
        align: 1,
        share: 1.0,
        weights: "mapread = 10\nmapwrite = 10\ninvalidate = 1\nsendfile = 2",
    },
    Profile {
        name: "punch",
        file_kib: 4096,
        op_kib: 64,
        align: 1,
        share: 1.0,
        weights: "mapread = 2\nmapwrite = 2\npunch_hole = 6\nposix_fallocate = 3",
    },
    Profile {
        name: "copy",
        file_kib: 1024,
        op_kib: 64,
        align: 1,
        share: 1.0,
        weights: "mapread = 1\nmapwrite = 1\ncopy_file_range = 8\npunch_hole = 1",
    },
    Profile {
        name: "blocks",
        file_kib: 1024,
        op_kib: 64,
        align: 4096,
        share: 1.0,
        weights: "mapread = 4\nmapwrite = 4\npunch_hole = 3\ncopy_file_range = 3",
    },
    Profile {
        name: "large",
        file_kib: 64 << 10,
        op_kib: 1024,
        align: 1,
        share: 0.05,
        weights: "mapread = 3\nmapwrite = 3\npunch_hole = 1\ncopy_file_range = 1\nposix_fallocate = 1\nsendfile = 1",
    },
];

/// One case for each profile and seed.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let seeds = lab.seed..lab.seed + if lab.zone { 1 } else { lab.scale(2, 4) };
    let pairs = seeds.flat_map(|seed| PROFILES.map(|profile| (profile, seed)));
    pairs
        .map(|(profile, seed)| Case::new(format!("{} seed={seed}", profile.name), move |lab| run(lab, profile, seed)))
        .map(|case| case.basic().requires(|lab| lab.needs_tool("bin/fsx")))
        .collect()
}

fn run(lab: &Lab, profile: Profile, seed: u64) -> Check {
    let mut target = lab.target("fsx")?;
    let settings = target.outside().join("fsx.toml");
    fs::write(&settings, configuration(profile))?;
    if lab.branch {
        // fsx starts by truncating the file, which must not affect the branch's parent.
        target.inherit(|dir| Ok(fs::write(dir.join("file"), vec![0xa5; 1 << 20])?))?;
    }
    let file = target.root().join("file");
    // In a zone every change waits for a quorum, and on a remote mount many wait for the server.
    let share = if lab.zone || lab.remote { profile.share / 8.0 } else { profile.share };
    let usual = lab.shorten(if lab.zone || lab.remote { 4_000.0 } else { 1_200.0 }, 8_000.0);
    let operations = (lab.scale(usual, 60_000.0) * share) as u64;
    Tool::new(lab.tools.join("fsx"))
        .timeout_s(lab.scale(300, 3600))
        .args(["-q", "-N", &operations.to_string(), "-S", &seed.to_string(), "-f"])
        .arg(&settings)
        .arg("-P")
        .arg(target.outside())
        .arg(&file)
        .ok()
        .during(format!("{operations} operations, seed {seed}"))?;
    // The content must survive a remount.
    let before = fs::read(&file)?;
    target.remount()?;
    nexus_harness::failure::ensure!(fs::read(&file)? == before, "the content differs after a remount");
    target.finish()
}

fn configuration(profile: Profile) -> String {
    format!(
        "flen = {}\n[opsize]\nmax = {}\nmin = 1\nalign = {}\n[weights]\nread = 10\nwrite = 10\ntruncate = 5\n\
         close_open = 1\nfsync = 0.2\nfdatasync = 0.2\nposix_fadvise = 0.5\n{}\n",
        profile.file_kib << 10,
        profile.op_kib << 10,
        profile.align,
        profile.weights
    )
}
