//! Damaged content in a local volume: the background scrub, and the option `verify`.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::wait_until;
use rustix::io::Errno;

use super::TIMEOUT;

/// How many bytes identify a place in random content.
const PATTERN_BYTES: usize = 16;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the background scrub finds damage, which is then never served", background),
        Case::new("with the option verify, a read of damaged content fails", verify),
    ]
}

/// A stored byte.
pub struct StoredByte {
    pub file: PathBuf,
    pub position: u64,
    /// It follows a segment that is renamed when it is sealed.
    opened: fs::File,
}

impl StoredByte {
    /// Finds byte `offset` of `content` in the files below `dirs`, which are relative to `base`.
    pub fn find(base: &Path, dirs: &[&str], content: &[u8], offset: usize) -> Check<StoredByte> {
        let Some(pattern) = content.get(offset..offset + PATTERN_BYTES) else { fail!("the content is too short") };
        let mut left: Vec<PathBuf> = dirs.iter().map(|dir| base.join(dir)).collect();
        while let Some(path) = left.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(&path)? {
                    left.push(entry?.path());
                }
            } else if let Ok(bytes) = fs::read(&path)
                && let Some(position) = bytes.windows(PATTERN_BYTES).position(|window| window == pattern)
                && let Ok(opened) = fs::OpenOptions::new().read(true).write(true).open(&path)
            {
                return Ok(StoredByte { file: path, position: position as u64, opened });
            }
        }
        fail!("byte {offset} is not in {dirs:?} of {}", base.display())
    }

    /// Finds a byte in a volume's own segments and blobs.
    pub fn own(mount: &Mount, content: &[u8], offset: usize) -> Check<StoredByte> {
        StoredByte::find(mount.data(), &["blobs", "segments"], content, offset)
    }

    /// Flips one of its bits.
    pub fn flip(&self) -> Check {
        let mut byte = [0];
        self.opened.read_exact_at(&mut byte, self.position)?;
        Ok(self.opened.write_all_at(&byte.map(|byte| byte ^ 1), self.position)?)
    }
}

/// The messages of the errors that `status` reports.
pub fn problems(mount: &Mount) -> Check<String> {
    let status = status::volume(mount)?;
    let Some(problems) = status.pointer("/health/problems").and_then(|problems| problems.as_array()) else {
        fail!("{status}")
    };
    Ok(problems.iter().filter_map(|problem| problem.as_str()).collect())
}

/// Checks that a file cannot be read, once Linux has forgotten it.
pub fn expect_eio(path: &Path) -> Check {
    rustix::fs::fadvise(fs::File::open(path)?, 0, None, rustix::fs::Advice::DontNeed)?;
    let result = fs::read(path).map(|bytes| bytes.len()).map_err(|error| error.raw_os_error());
    ensure!(result == Err(Some(Errno::IO.raw_os_error())), "reading {} gave {result:?}", path.display());
    Ok(())
}

fn remount(mount: &Mount, options: &str) -> Check {
    mount.program().arg("mount").arg(mount.point()).args(["-o", &format!("remount,{options}")]).ok().map(drop)
}

fn background(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "scrubbed")?;
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    mount.start()?;
    let damaged = mount.point().join("damaged");
    let content = Random::new(1).bytes(2 << 20);
    fs::write(&damaged, &content)?;
    fs::write(mount.point().join("intact"), "intact")?;
    mount.stop()?;
    let byte = StoredByte::own(&mount, &content, 1_500_000)?;
    byte.flip()?;

    mount.start()?;
    remount(&mount, "scrub_interval=1s")?;
    wait_until("status reports the damage", TIMEOUT, || Ok(problems(&mount)?.contains("content is damaged")))?;
    expect_eio(&damaged)?;
    mount.kill()?;
    mount.start()?;
    expect_eio(&damaged)?;
    ensure!(problems(&mount)?.contains("content is damaged"), "a restart has made the volume healthy");
    ensure!(fs::read(mount.point().join("intact"))? == b"intact", "another file has changed");

    // The owner restores the content file.
    byte.flip()?;
    ensure!(fs::read(&damaged)? == content, "the restored file has wrong bytes");
    mount.program().arg("scrub").arg(mount.point()).ok()?;
    ensure!(problems(&mount)?.is_empty(), "{}", problems(&mount)?);
    mount.stop()?;
    mount.fsck()
}

fn verify(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "verified")?;
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_options("verify,scrub=off");
    mount.start()?;
    let path = mount.point().join("file");
    let content = Random::new(2).bytes(5000);
    fs::write(&path, &content)?;
    StoredByte::own(&mount, &content, 100)?.flip()?;
    expect_eio(&path)?;
    ensure!(problems(&mount)?.contains("content is damaged"), "status does not report the damage");
    fs::remove_file(&path)?;
    wait_until("the volume is healthy without the file", TIMEOUT, || Ok(problems(&mount)?.is_empty()))?;
    mount.stop()?;
    mount.fsck()
}
