//! `-o readdir32`: listings as a 32-bit program without large file support needs them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{RawDir, SeekFrom, seek};

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// More than the daemon hands out in one call.
const FILES: usize = 2500;

/// Every entry comes once, with a cookie and an inode number that fit, in the volume and in a zone.
pub fn run(lab: &Lab) -> Check {
    let mut target = lab.target_with("readdir32", Some("readdir32,listen=127.0.0.1:0"))?;
    let dir = target.root().join("many");
    fs::create_dir(&dir)?;
    for number in 0..FILES {
        fs::write(dir.join(number.to_string()), "x")?;
    }
    check_listing(&dir)?;
    Tool::new(&lab.binary).arg("share").arg(&dir).ok()?;
    check_listing(&dir)?;
    // Commands name files by their inode numbers, which the daemon has to translate back.
    let output = Tool::new(&lab.binary).args(["du", "--cached"]).arg(&dir).ok()?;
    ensure!(output.contains("2.4 KiB"), "du does not find the zone's {FILES} bytes: {output}");
    let Some(mount) = target.mount() else { return Ok(()) };
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()
}

/// Lists in small steps, and resumes each from its cookie as seekdir(3) does.
fn check_listing(dir: &Path) -> Check {
    let (mut names, mut cookie) = (BTreeSet::new(), 0);
    loop {
        let (file, before) = (File::open(dir)?, names.len());
        seek(&file, SeekFrom::Start(cookie))?;
        let mut buffer = [MaybeUninit::uninit(); 2048];
        let mut entries = RawDir::new(&file, &mut buffer);
        while let Some(entry) = (names.len() < before + 150).then(|| entries.next()).flatten() {
            let entry = entry?;
            let name = entry.file_name().to_str()?.to_owned();
            cookie = entry.next_entry_cookie();
            ensure!(i32::try_from(cookie).is_ok(), "{name} has the cookie {cookie}");
            ensure!(u32::try_from(entry.ino()).is_ok(), "{name} has the inode number {}", entry.ino());
            ensure!(name == ".." || fs::metadata(dir.join(&name))?.ino() == entry.ino(), "stat of {name} differs");
            ensure!(names.insert(name), "an entry is listed twice");
        }
        if names.len() == before {
            ensure!(names.len() == FILES + 2, "{} of {FILES} files and the dot entries are listed", names.len());
            return Ok(());
        }
    }
}
