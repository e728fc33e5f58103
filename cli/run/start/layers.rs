//! Chooses the layers that hold a run's changes to toolchains.
//!
//! Two overlays must not use one layer at a time, so a project has numbered sets of layers, and a run locks the first
//! that is free. A layer hides the owner's version of each file that it has. Once the owner has changed such a file too,
//! as an upgrade does, the layer would give a mix of two versions, and is set aside.

use std::collections::VecDeque;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nexus_client::notice::shell_word;
use nexus_errors::{CodedResult, Context};
use nexus_sandbox::Overlay;

const MAX_SETS: usize = 1024;
/// The file in a layer whose time is when the layer last agreed with the owner's toolchain.
const CHECKED: &str = "checked";
const MAX_COMPARED_BYTES: u64 = 1 << 20;
/// The most entries of a layer that are examined for the summary.
const MAX_EXAMINED: usize = 5000;

/// Points the overlays at a set in `folder`, which belongs to this run until the result is dropped.
pub(super) fn claim(folder: &Path, overlays: &mut [Overlay], warnings: &mut Vec<String>) -> CodedResult<Option<File>> {
    if overlays.is_empty() {
        return Ok(None);
    }
    let context = || format!("cannot prepare the toolchains in {}", folder.display());
    let Set { dir, lock } = lock_free_set(folder).with_context(context)?;
    if !overlays.iter().all(|overlay| overlay.layer.starts_with(&dir)) {
        warnings.push(format!(
            "another run of this project is active, so the two do not share what runs install into toolchains. This one \
             uses {}",
            dir.display()
        ));
    }
    for overlay in overlays {
        overlay.layer = dir.join(overlay.layer.file_name().unwrap_or_default());
        warnings.extend(refresh(overlay).with_context(context)?);
    }
    Ok(Some(lock))
}

/// Says that the owner's copy lacks what a run has installed.
pub(super) fn summary(overlays: &[Overlay]) -> Option<String> {
    let changed: Vec<_> = overlays.iter().filter(|it| has_changed(&it.layer)).map(|it| shell_word(&it.dir)).collect();
    if changed.is_empty() {
        return None;
    }
    Some(format!(
        "the changes in {} are kept for this project's runs, and your own copy is unchanged",
        changed.join(", ")
    ))
}

fn has_changed(layer: &Path) -> bool {
    let Ok(start) = layer.join(CHECKED).metadata() else { return false };
    let mut dirs = VecDeque::from([layer.join(Overlay::UPPER)]);
    let mut budget = MAX_EXAMINED;
    while let Some(dir) = dirs.pop_front() {
        for entry in dir.read_dir().into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            let Ok(metadata) = entry.metadata() else { continue };
            let is_change = if metadata.file_type().is_char_device() {
                // Whiteouts are links to one inode, whose ctime changes at the next mount too.
                metadata.modified().is_ok_and(|time| time >= changed_at(&start))
            } else {
                // Empty files are mostly locks.
                metadata.is_file() && metadata.len() > 0 && changed_at(&metadata) >= changed_at(&start)
            };
            if metadata.is_dir() && entry.file_name() != "__pycache__" {
                dirs.push_back(entry.path());
            } else if is_change {
                return true;
            }
        }
    }
    false
}

/// Package managers set the modification time, but cannot set this.
fn changed_at(metadata: &fs::Metadata) -> SystemTime {
    UNIX_EPOCH + Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32)
}

struct Set {
    dir: PathBuf,
    lock: File,
}

fn lock_free_set(folder: &Path) -> io::Result<Set> {
    for number in 1..=MAX_SETS {
        let dir = folder.join(number.to_string());
        fs::create_dir_all(&dir)?;
        let lock = File::create(dir.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => return Ok(Set { dir, lock }),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::other("the project has too many active runs"))
}

/// Sets an outdated layer aside, and then returns a notice.
fn refresh(Overlay { dir, layer }: &Overlay) -> io::Result<Option<String>> {
    let upper = layer.join(Overlay::UPPER);
    let mut notice = None;
    if let Ok(checked) = layer.join(CHECKED).metadata().and_then(|metadata| metadata.modified())
        && has_conflict(dir, &upper, checked)
    {
        let aside = layer.join(format!("outdated-{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()));
        fs::rename(&upper, &aside)?;
        notice = Some(format!(
            "you have changed files in {} that runs had changed too, so this run starts from your version. Their \
             changes are in {}",
            dir.display(),
            aside.display()
        ));
    }
    fs::create_dir_all(layer)?;
    // The content tells the user which toolchain a layer belongs to.
    fs::write(layer.join(CHECKED), dir.as_os_str().as_encoded_bytes())?;
    Ok(notice)
}

/// Visits only the directories that both have, and follows no link.
fn has_conflict(lower: &Path, upper: &Path, checked: SystemTime) -> bool {
    for entry in upper.read_dir().into_iter().flatten().flatten() {
        let path = lower.join(entry.file_name());
        let Ok(ours) = entry.metadata() else { continue };
        // Python checks these against their sources itself.
        if entry.file_name() == "__pycache__" {
            continue;
        }
        let conflicts = match path.symlink_metadata() {
            // A whiteout: both have removed this version.
            Err(_) => ours.file_type().is_char_device(),
            Ok(theirs) if theirs.is_dir() && ours.is_dir() => has_conflict(&path, &entry.path(), checked),
            Ok(theirs) => {
                let is_small = [&ours, &theirs].iter().all(|file| file.is_file() && file.len() <= MAX_COMPARED_BYTES);
                changed_at(&theirs) > checked && !(is_small && fs::read(&path).ok() == fs::read(entry.path()).ok())
            }
        };
        if conflicts {
            return true;
        }
    }
    false
}
