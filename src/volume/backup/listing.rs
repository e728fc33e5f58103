//! [`Listing`]: the backups that a store offers, of a volume or a zone. It only reads.

use std::collections::BTreeMap;

use nexus_errors::{CodedResult, error};
use nexus_kernel::{Error, Result, Timestamp};
use nexus_zone::backup::Header;
use serde::{Deserialize, Serialize};

use super::chains::{Dependencies, Links};
use super::clock::{from_ms, to_ms};
use super::flaw::Flaw;
use super::index::Index;
use super::repository::{BackupRepository, is_damage};
use super::verdict::{Findings, Verdict, is_backup};

/// A backup that can be mounted or restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedBackup {
    /// Later backups have higher numbers.
    pub number: u64,
    /// The Unix time of its state.
    pub time_ms: i64,
    /// Whether the stores had all of its content when it was made.
    pub is_complete: bool,
}

/// A backup, and what a restore of it would give.
#[derive(Clone, Copy, Debug)]
pub struct JudgedBackup {
    /// Its number and time.
    pub backup: ListedBackup,
    /// Of its content, only what the store's owner has found out is known.
    pub verdict: Verdict,
}

impl ListedBackup {
    /// The time of its state.
    pub fn time(&self) -> Timestamp {
        from_ms(self.time_ms)
    }
}

/// Selects a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupChoice {
    /// The newest one up to this Unix time in milliseconds.
    Until(i64),
    /// The one with this number.
    Number(u64),
}

/// The backups that have not expired.
pub(crate) struct Listing {
    /// Oldest first.
    pub backups: Vec<ListedBackup>,
    /// All backups' objects, including those that others only build on.
    pub numbers: Vec<u64>,
    /// The newest header that can be read.
    pub header: Header,
    /// That of a volume, unless it keeps only its newest backup.
    pub index: Option<Index>,
}

impl Listing {
    /// Reads the list from the newest backup that has an intact one. Returns `None` if there is no backup.
    pub(crate) fn read(repository: &BackupRepository) -> Result<Option<Listing>> {
        let numbers = repository.numbers()?;
        let mut backups = Vec::new();
        let mut newest_header = None;
        let mut index = None;
        let mut damage = None;
        for number in numbers.iter().rev().copied() {
            let read = repository.header(number).and_then(|header| {
                newest_header.get_or_insert_with(|| header.clone());
                #[cfg(feature = "cluster")]
                if super::manifest::is_of_zone(&header) {
                    return super::manifest::listed(&header, &numbers);
                }
                // A volume whose backups have no index keeps only its newest one.
                if !Index::follows(&header) {
                    return Ok(vec![ListedBackup { number, time_ms: to_ms(header.taken), is_complete: true }]);
                }
                Ok(index.insert(Index::read(repository, number)?).backups())
            });
            match read {
                Ok(listed) => {
                    backups = listed;
                    break;
                }
                Err(error) if is_damage(&error) && !matches!(error, Error::UnknownVersion(_)) => damage = Some(error),
                Err(error) => return Err(error),
            }
        }
        // A store whose headers are all damaged must not look like one without backups.
        let Some(header) = newest_header else { return damage.map_or(Ok(None), Err) };
        // A list that is not the newest may name backups that have expired since.
        if damage.is_some() {
            backups.retain(|backup| numbers.binary_search(&backup.number).is_ok());
        }
        put_times_in_order(&mut backups);
        Ok(Some(Listing { backups, numbers, header, index }))
    }

    /// Reads the list like [`Listing::read`], but also returns `None` if every header is known to be damaged.
    ///
    /// The caller goes on to delete what no listed backup needs. So a failure to read, which may pass, stays an error.
    pub(super) fn read_if_intact(repository: &BackupRepository) -> Result<Option<Listing>> {
        match Listing::read(repository) {
            Err(error @ (Error::Corrupt(_) | Error::NotFound)) if is_damage(&error) => Ok(None),
            listing => listing,
        }
    }

    /// The ascending numbers of the listed backups, and of the newest one.
    fn kept(&self) -> Vec<u64> {
        let mut kept = Vec::from_iter(self.backups.iter().map(|backup| backup.number));
        let newest = self.newest();
        if kept.last().is_none_or(|last| *last < newest) {
            kept.push(newest);
        }
        kept
    }

    /// Follows the chains of all backups.
    pub(crate) fn links(&self, repository: &BackupRepository) -> Result<Links> {
        Links::trace(repository, &self.numbers, &Dependencies::of(&self.header)?.spans, &self.kept())
    }

    /// What the store's owner had found out about their content, and what is wrong with their chains now. A `deep` check
    /// reads those whole.
    pub(crate) fn findings(&self, repository: &BackupRepository, links: &Links, deep: bool) -> Result<Findings> {
        let kept = self.kept();
        let mut losses = Dependencies::of(&self.header)?.losses;
        let unreadable = losses.iter().filter(|(id, loss)| is_backup(**id) && loss.flaw != Flaw::Missing);
        let reread =
            if deep { kept.clone() } else { unreadable.map(|(id, _)| id.0).filter(|id| links.has(*id)).collect() };
        let of_chains = links.losses(repository, &kept, &BTreeMap::new(), &reread)?;
        losses.retain(|id, _| !is_backup(*id));
        losses.extend(of_chains);
        Ok(Findings { losses, ..Findings::default() })
    }

    /// The backups with their verdicts, oldest first.
    pub(crate) fn judge(&self, repository: &BackupRepository) -> Result<Vec<JudgedBackup>> {
        let findings = self.findings(repository, &self.links(repository)?, false)?;
        let judge = |backup: &ListedBackup| JudgedBackup {
            backup: *backup,
            verdict: findings.verdict(backup.number, backup.is_complete),
        };
        Ok(self.backups.iter().map(judge).collect())
    }

    /// The highest number in the store. That backup may be damaged.
    pub(crate) fn newest(&self) -> u64 {
        self.numbers.last().copied().unwrap_or(0)
    }

    /// The number of the chosen backup, or of the newest.
    pub(crate) fn choose(&self, choice: Option<BackupChoice>) -> CodedResult<u64> {
        let (found, wanted) = match choice {
            None => return Ok(self.newest()),
            Some(BackupChoice::Until(time_ms)) => {
                (self.backups.iter().rfind(|backup| backup.time_ms <= time_ms), "from that time or before")
            }
            Some(BackupChoice::Number(number)) => {
                (self.backups.iter().find(|backup| backup.number == number), "with that number")
            }
        };
        let missing =
            || error!(NotFound, "it has no backup {wanted}").hint("`nexus-fuse restore URL --list` shows all");
        found.map(|backup| backup.number).ok_or_else(missing)
    }

    /// The entry for the state that a backup has. A backup that only records an expiry has none of its own.
    pub(crate) fn entry(&self, number: u64) -> Option<ListedBackup> {
        self.backups.iter().rfind(|backup| backup.number <= number).copied()
    }
}

/// Corrects the dates from a wrong clock that had no other to be compared with. The longest ascending sequence of dates
/// is taken to be right, and each other backup gets a date just before the next right one.
///
/// For example, the dates 100, 200, 7, 400, 500 become 100, 200, 399, 400, 500.
pub(super) fn put_times_in_order(backups: &mut [ListedBackup]) {
    // For each length of a sequence, the lowest time with which one ends.
    let mut ends: Vec<i64> = Vec::new();
    // For each backup, the length of the longest sequence that ends with it.
    let mut lengths = Vec::new();
    for backup in &*backups {
        let shorter = ends.partition_point(|end| *end < backup.time_ms);
        match ends.get_mut(shorter) {
            Some(end) => *end = backup.time_ms,
            None => ends.push(backup.time_ms),
        }
        lengths.push(shorter + 1);
    }
    // Going backwards, the next backup with the wanted length belongs to the longest sequence.
    let mut wanted = ends.len();
    let mut next_ms = ends.last().map_or(0, |end| end.saturating_add(backups.len() as i64));
    for (backup, length) in backups.iter_mut().zip(lengths).rev() {
        next_ms = next_ms.saturating_sub(1);
        if length == wanted {
            wanted -= 1;
            next_ms = next_ms.min(backup.time_ms);
        }
        backup.time_ms = next_ms;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use nexus_drivers::disk::RealDisk;
    use nexus_drivers::object_store::LocalDiskStore;

    use super::*;

    #[test]
    fn a_store_that_cannot_be_listed_is_not_taken_for_one_without_backups() {
        let dir = tempfile::tempdir().unwrap();
        let store = LocalDiskStore::open(Arc::new(RealDisk::new()), &dir.path().join("blobs")).unwrap();
        let repository = BackupRepository::new(Arc::new(store), true, &dir.path().join("scratch")).unwrap();
        assert!(Listing::read_if_intact(&repository).unwrap().is_none());

        let first_backups = dir.path().join("blobs/01");
        let _ = std::fs::remove_dir(&first_backups);
        std::os::unix::fs::symlink("01", &first_backups).unwrap();
        assert!(matches!(Listing::read_if_intact(&repository), Err(Error::Io(_))));
    }

    #[test]
    fn dates_that_are_out_of_order_get_those_of_their_neighbours() {
        let ordered = |times: [i64; 5]| {
            let mut backups = times.map(|time_ms| ListedBackup { number: 0, time_ms, is_complete: true });
            put_times_in_order(&mut backups);
            backups.map(|backup| backup.time_ms)
        };
        assert_eq!(ordered([100, 200, 300, 400, 500]), [100, 200, 300, 400, 500]);
        assert_eq!(ordered([100, 9000, 9100, 400, 500]), [100, 398, 399, 400, 500]);
        assert_eq!(ordered([100, 200, 7, 400, 500]), [100, 200, 399, 400, 500]);
        assert_eq!(ordered([100, 200, 300, 7, 8]), [100, 200, 300, 303, 304]);
    }
}
