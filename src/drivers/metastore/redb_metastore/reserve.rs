//! Reserves space on the metastore's disk with a placeholder file, so that every accepted change can be committed.
//!
//! The placeholder has a fixed *base*, and grows by what the pending commits may need, their *claims*. A write to the
//! metastore that finds the disk full takes its space out of the placeholder, a little at a time, so that another
//! program cannot take it first.
//!
//! A change that adds metadata is refused unless the base stays whole. Deleting files needs space too, before it frees
//! any, and that is what the base is for. With a base of 8 MiB on a disk that is otherwise full, creating a file fails,
//! and deletions are committed about 500 records at a time.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile, DiskSpace};
use nexus_kernel::ports::metastore::SpaceClaim;
use parking_lot::Mutex;

/// The base is at most the disk's size divided by this.
const BASE_PART_OF_DISK: u64 = 32;
/// New metadata leaves this part of the disk free, for the collector's copies and for small files.
const FLOOR_PART_OF_DISK: u64 = 40;
const MAX_FLOOR_BYTES: u64 = 32 << 20;
/// The most that the placeholder grows beyond what is claimed.
const MAX_STEP_BYTES: u64 = 8 << 20;
/// The least that a write takes out of the placeholder.
const DRAW_BYTES: u64 = 64 << 10;
const BLOCK_BYTES: u64 = 4096;
/// The free space that opening a volume needs for its small files.
const OPENING_BYTES: u64 = 256 << 10;
/// XFS creates no file unless there is room for a whole chunk of inodes, and for splitting its trees.
const LOAN_BYTES: u64 = 1 << 20;

/// A reserve that several metastores on one disk can use.
#[derive(Clone)]
pub struct SharedReserve(pub(super) Arc<Mutex<Reserve>>);

impl SharedReserve {
    /// Opens or creates the file whose name is `stem` followed by `.reserve`.
    pub fn open(disk: Arc<dyn Disk>, stem: &Path, bytes: u64) -> SharedReserve {
        SharedReserve(Arc::new(Mutex::new(Reserve::open(disk, stem, bytes))))
    }
}

/// Space that a reserve has given up so that a volume can be opened on a full disk. Dropping it takes back what is left.
pub struct ReserveLoan {
    file: Arc<dyn DiskFile>,
    original_bytes: u64,
}

impl ReserveLoan {
    /// Frees a little of the reserve at `stem`, if its disk is full.
    pub fn take(disk: &dyn Disk, stem: &Path) -> Option<ReserveLoan> {
        let lacking = LOAN_BYTES.checked_sub(disk.space(directory_of(stem)).ok()?.available)?;
        let file = disk.open(&placeholder_path(stem)).ok()?;
        let original_bytes = file.len().ok()?;
        file.set_len(original_bytes.saturating_sub(lacking)).ok()?;
        Some(ReserveLoan { file, original_bytes })
    }
}

impl Drop for ReserveLoan {
    fn drop(&mut self) {
        const STEP_BYTES: u64 = 16 << 10;
        while let Ok(len) = self.file.len()
            && len < self.original_bytes
            && grow(&*self.file, len, self.original_bytes.min(len + STEP_BYTES)).is_ok()
        {}
    }
}

/// A placeholder file next to the metastore's.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    base: u64,
    /// The length of the placeholder.
    held: u64,
    /// The sum of the claims of all metastores.
    claims: u64,
    refusals: u64,
    /// Whether a commit has happened since the placeholder's size was last chosen.
    is_unsettled: bool,
    /// Whether the file system cannot allocate space ahead. Free space then counts as if it were held.
    is_nominal: bool,
}

impl Reserve {
    /// Opens or creates the reserve of the metastore at `metastore`. With 0 `bytes` it holds and refuses nothing.
    fn open(disk: Arc<dyn Disk>, metastore: &Path, bytes: u64) -> Reserve {
        let path = placeholder_path(metastore);
        let base = bytes.min(disk.space(directory_of(&path)).map_or(0, |space| space.total / BASE_PART_OF_DISK));
        let file = disk.open(&path).ok().filter(|_| base > 0);
        if let Some(file) = &file
            && file.allocated_bytes().is_ok_and(|allocated| file.len().is_ok_and(|len| allocated < len))
        {
            // In a copy of the data directory, the file may be sparse and reserve nothing.
            let _ = file.set_len(0);
        }
        let mut reserve =
            Reserve { disk, path, file, base, held: 0, claims: 0, refusals: 0, is_unsettled: false, is_nominal: false };
        reserve.settle();
        reserve
    }

    /// Replaces a metastore's claim of `old` bytes by one of `new` bytes. On an error it keeps the old one.
    pub(super) fn claim(&mut self, old: u64, new: u64, claim: SpaceClaim) -> Result<()> {
        self.claims = self.claims - old + new;
        if self.is_unsettled {
            self.settle();
        }
        let covered = self.cover(claim);
        if covered.is_err() {
            self.claims = self.claims - new + old;
            self.refusals += u64::from(claim == SpaceClaim::Growth);
        }
        covered
    }

    /// Ends a metastore's claim.
    pub(super) fn release(&mut self, bytes: u64) {
        self.claims -= bytes;
    }

    /// Records a durable commit, which may have used some of the disk or of the placeholder.
    pub(super) fn committed(&mut self) {
        if self.held < self.base {
            self.settle();
        }
        // The claim still includes what was committed, until its zone renews it.
        self.is_unsettled = true;
    }

    /// Refills the base with `bytes` that a metastore has just freed, before another program takes them. It does not ask
    /// for the free space, which stays at zero on ext4 while the blocks for root are in use.
    pub(super) fn take_back(&mut self, bytes: u64) {
        if self.held < self.base {
            self.measure();
            // The file system may need a block for the new extent.
            let _ = self.resize(self.base.min(self.held + bytes.saturating_sub(BLOCK_BYTES)).max(self.held));
        }
    }

    /// The number of changes that were refused because they add metadata.
    pub(super) fn refusals(&self) -> u64 {
        self.refusals
    }

    /// Whether the disk has no room for new metadata, even once all that is pending has been committed.
    pub(super) fn is_short(&self) -> bool {
        self.base > 0 && self.space().is_ok_and(|space| self.affordable(&space) < self.base + self.slack())
    }

    /// Frees space for a write of `bytes`. Returns `false` if there is none left.
    pub(super) fn draw(&mut self, bytes: u64) -> bool {
        self.measure();
        self.file.is_some() && self.held > 0 && self.resize(self.held.saturating_sub(bytes.max(DRAW_BYTES))).is_ok()
    }

    /// Makes the placeholder large enough for the claims, and for what a change of this kind must leave.
    fn cover(&mut self, claim: SpaceClaim) -> Result<()> {
        let needed = match claim {
            SpaceClaim::Growth => self.base + self.claims.max(self.slack()),
            SpaceClaim::Limited => self.base / 2 + self.claims,
            // Half of what is left always remains for the next commit.
            SpaceClaim::Essential => 2 * self.claims,
        };
        if self.base == 0 || needed <= self.held {
            return Ok(());
        }
        self.measure();
        let space = self.space()?;
        let limit = if claim == SpaceClaim::Growth { self.affordable(&space) } else { self.obtainable(&space) };
        if needed > limit {
            return Err(Error::NoSpace);
        }
        let step = (self.claims / 4).clamp(self.slack().min(MAX_STEP_BYTES), MAX_STEP_BYTES);
        let generous = (needed + step).min(self.affordable(&space));
        // A quota can refuse what statfs has offered.
        self.resize(generous.max(needed)).or_else(|_| self.resize(needed))
    }

    /// Gives the placeholder the size that the claims and the free space call for.
    fn settle(&mut self) {
        self.is_unsettled = false;
        if self.base == 0 {
            return;
        }
        self.measure();
        let Ok(space) = self.space() else { return };
        let wanted = self.base + self.claims.max(self.slack());
        let promised = self.held.min(self.base.max(self.claims));
        let refilled = self.base.min(self.obtainable(&space).saturating_sub(OPENING_BYTES));
        let bytes = wanted.min(self.affordable(&space)).max(promised).max(refilled);
        if let Err(error) = self.resize(bytes) {
            tracing::debug!("cannot reserve disk space in {}: {error}", self.path.display());
        }
    }

    /// The room for claims that is held even without any, so that small commits need not resize the placeholder.
    fn slack(&self) -> u64 {
        self.base / 4
    }

    /// The size that the placeholder would have if it took all free space.
    fn obtainable(&self, space: &DiskSpace) -> u64 {
        space.available.saturating_add(if self.is_nominal { 0 } else { self.held })
    }

    /// The largest size that leaves the floor free.
    fn affordable(&self, space: &DiskSpace) -> u64 {
        self.obtainable(space).saturating_sub(MAX_FLOOR_BYTES.min(space.total / FLOOR_PART_OF_DISK))
    }

    fn space(&self) -> Result<DiskSpace> {
        self.disk.space(directory_of(&self.path))
    }

    /// Reads the placeholder's length, which a [`ReserveLoan`] can change.
    fn measure(&mut self) {
        if let Some(file) = self.file.as_ref().filter(|_| !self.is_nominal) {
            self.held = file.len().unwrap_or(self.held);
        }
    }

    fn resize(&mut self, bytes: u64) -> Result<()> {
        if bytes != self.held && !self.is_nominal {
            let file = match &self.file {
                Some(file) => file,
                None => self.file.insert(self.disk.create(&self.path)?),
            };
            match if bytes < self.held { file.set_len(bytes) } else { grow(&**file, self.held, bytes) } {
                Err(Error::NotSupported) => self.is_nominal = true,
                Err(Error::QuotaExceeded) => return Err(Error::NoSpace),
                resized => resized?,
            }
        }
        self.held = bytes;
        Ok(())
    }
}

/// Extends a placeholder of `len` bytes. A failed allocation keeps what it got, so that is given back.
fn grow(file: &dyn DiskFile, len: u64, new_len: u64) -> Result<()> {
    file.allocate(len, new_len - len).inspect_err(|_| drop(file.set_len(len)))
}

fn placeholder_path(stem: &Path) -> PathBuf {
    let mut path = stem.as_os_str().to_owned();
    path.push(".reserve");
    PathBuf::from(path)
}

fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{RealDisk, SimDisk};

    const MIB: u64 = 1 << 20;

    #[test]
    fn on_a_full_disk_only_deletions_may_use_the_whole_base() {
        let disk = SimDisk::new();
        disk.set_capacity(Some(64 * MIB));
        let mut reserve = Reserve::open(Arc::new(disk.clone()), Path::new("/meta"), MIB);
        reserve.claim(0, 10 * MIB, SpaceClaim::Growth).unwrap();
        assert!(disk.used_bytes() >= 11 * MIB, "the claim is not held");
        reserve.committed();
        reserve.claim(10 * MIB, 0, SpaceClaim::Essential).unwrap();
        assert_eq!(disk.used_bytes(), MIB + MIB / 4);

        disk.create(Path::new("/other")).unwrap().allocate(0, 64 * MIB - disk.used_bytes()).unwrap();
        assert!(reserve.is_short());
        assert_eq!(reserve.claim(0, MIB / 2, SpaceClaim::Growth), Err(Error::NoSpace));
        assert_eq!(reserve.claim(0, MIB, SpaceClaim::Limited), Err(Error::NoSpace));
        reserve.claim(0, MIB / 2, SpaceClaim::Essential).unwrap();
        assert!(reserve.draw(4096));
        assert_eq!(disk.space(Path::new("/")).unwrap().available, DRAW_BYTES);
    }

    #[test]
    fn a_loan_is_taken_back_as_far_as_it_was_not_used() {
        let disk = SimDisk::new();
        disk.set_capacity(Some(64 * MIB));
        drop(Reserve::open(Arc::new(disk.clone()), Path::new("/meta"), MIB));
        disk.set_capacity(Some(disk.used_bytes()));
        let loan = ReserveLoan::take(&disk, Path::new("/meta")).unwrap();
        disk.create(Path::new("/small")).unwrap().allocate(0, 64 << 10).unwrap();
        drop(loan);
        assert_eq!(disk.open(Path::new("/meta.reserve")).unwrap().len(), Ok(MIB + MIB / 4 - (64 << 10)));
    }

    #[test]
    fn a_reserve_that_a_copy_turned_into_a_hole_is_allocated_again() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk::new()));
        let path = dir.path().join("meta.reserve");
        disk.create(&path).unwrap().set_len(MIB).unwrap();
        drop(Reserve::open(disk.clone(), &dir.path().join("meta"), MIB));
        assert!(disk.open(&path).unwrap().allocated_bytes().unwrap() >= MIB);
    }
}
