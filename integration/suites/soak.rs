//! Soak tests, too slow for CI: minutes of stress-ng and dbench, and a volume of five million files.

use std::fs::{self, File};
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::Tool;
use nexus_harness::tree;

/// The stress-ng stressors of the file system and I/O classes that work in a given directory. Omitted are those that
/// use devices or /proc, or need what FUSE cannot offer (chattr, fanotify file system marks, fiemap, verity, raw
/// devices, leases).
const STRESSORS: [&str; 48] = [
    "access",
    "aio",
    "chdir",
    "chmod",
    "chown",
    "copy-file",
    "dentry",
    "dir",
    "dirdeep",
    "dirmany",
    "dnotify",
    "dup",
    "fallocate",
    "fcntl",
    "file-ioctl",
    "filename",
    "flock",
    "fpunch",
    "fsize",
    "fstat",
    "getdent",
    "handle",
    "hdd",
    "inotify",
    "io",
    "iomix",
    "link",
    "locka",
    "lockf",
    "lockofd",
    "mknod",
    "mmap",
    "msync",
    "open",
    "readahead",
    "rename",
    "revio",
    "seek",
    "sendfile",
    "splice",
    "symlink",
    "sync-file",
    "touch",
    "unlink",
    "utime",
    "xattr",
    "metamix",
    "rotate",
];

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases: Vec<Case> =
        STRESSORS.iter().map(|name| Case::new(format!("stress-ng-{name}"), move |lab| stress(lab, name))).collect();
    for clients in [4, 16] {
        cases.push(Case::new(format!("dbench-{clients}"), move |lab| dbench(lab, clients)));
    }
    cases.push(Case::new("five-million-files", five_million_files));
    cases
}

/// Runs one stressor with verification.
fn stress(lab: &Lab, name: &str) -> Check {
    let target = lab.target("stress")?;
    let dir = target.root().join("stress");
    fs::create_dir(&dir)?;
    let seconds = lab.seconds.unwrap_or(10);
    let stress = || {
        Tool::new("stress-ng")
            // With an absolute path, some stressors fail on every file system.
            .args(["--temp-path", ".", "--verify", "--oomable", "--timeout", &seconds.to_string()])
            .args([&format!("--{name}"), "2"])
            .within(&dir)
            .timeout_s(seconds * 8 + 120)
            .run()
    };
    let mut ended = stress()?;
    if ended.code == 2 {
        // Some stressors occasionally race with their own shutdown.
        ended = stress()?;
    }
    let skipped = ended.out.contains("skipped: 1") || ended.err.contains("unrecognized option");
    if skipped || matches!(ended.code, 3 | 4) {
        return Err(Stop::Skipped(ended.tail()));
    }
    ended.check()?;
    target.finish()
}

/// Runs dbench, which simulates a file server's load.
fn dbench(lab: &Lab, clients: u32) -> Check {
    let target = lab.target("dbench")?;
    let seconds = lab.seconds.unwrap_or(120);
    let output = Tool::new("dbench")
        .arg("-D")
        .arg(target.root())
        .args(["-t", &seconds.to_string(), &clients.to_string()])
        .timeout_s(seconds * 4 + 300)
        .ok()?;
    ensure!(output.contains("Throughput"), "dbench printed no result");
    target.finish()
}

/// Creates five million files, and looks up and lists them after a remount and after SIGKILL.
fn five_million_files(lab: &Lab) -> Check {
    const DIRS: u64 = 1000;
    const EACH: u64 = 5000;
    let mut target = lab.target("five-million")?;
    let file = |root: &Path, dir: u64, file: u64| root.join(format!("folder{dir:04}/file{file:04}"));
    for number in 0..DIRS {
        fs::create_dir(target.root().join(format!("folder{number:04}")))?;
    }
    for number in 0..EACH {
        for dir in 0..DIRS {
            File::create(file(target.root(), dir, number)).during(format!("file {number} of directory {dir}"))?;
        }
    }
    for after in ["a remount", "SIGKILL"] {
        if after == "SIGKILL" {
            target.kill_and_remount()?
        } else {
            target.remount()?
        }
        let mut random = Random::new(lab.seed);
        for _ in 0..20_000 {
            let path = file(target.root(), random.below(DIRS), random.below(EACH));
            fs::symlink_metadata(&path).during(format!("{} after {after}", path.display()))?;
        }
        let mut count = 0;
        for dir in 0..DIRS {
            count += fs::read_dir(target.root().join(format!("folder{dir:04}")))?.count() as u64;
        }
        ensure!(count == DIRS * EACH, "{count} files are listed after {after}");
    }
    let sample = tree::read(&target.root().join("folder0500"))?;
    ensure!(sample.len() as u64 == EACH + 1, "a directory has {} names", sample.len());
    target.finish()
}
