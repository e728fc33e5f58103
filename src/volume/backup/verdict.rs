//! The one verdict on a backup of any kind, from what checks have found out about the objects that it depends on.
//!
//! A backup depends on the earlier ones that it builds on, on the content of its files and snapshots, and on the keys of all
//! those. Whatever a check finds wrong with such an object is a [`Loss`], with the backups that it affects:
//!
//! ```text
//! backup          1 <- 2 <- 3    4 <- 5        4 is a full backup
//! 2 is missing         |----|                  2 and 3 cannot be restored
//! content is bad            |----|             3 and 4 may lack some
//! ```
//!
//! A loss deletes nothing and expires nothing. It ends when its object is back, or its backups have expired.

use std::collections::BTreeMap;

use nexus_kernel::BlobId;
use serde::{Deserialize, Serialize};

use super::flaw::Flaw;
use super::repository::FIRST_COPY;
use super::retention::Retention;
use crate::volume::health::{Condition, ConditionKind};

/// As [`Loss::last`], says that new backups are affected too.
pub(crate) const ONGOING: u64 = u64::MAX;
/// Beyond this many losses, one stands for the rest.
const MAX_LOSSES: usize = 500;
/// How long `status` tells of backups that were dropped from a full store: as long as the default might have kept them.
const NOTICE_MS: u64 = 24 * 3600 * 1000;

/// An object's flaw, and the numbers of the first and the last backup that may need the object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub flaw: Flaw,
    pub first: u64,
    pub last: u64,
}

impl Loss {
    /// The loss of content that was retired with `last_backup`, or is still in use. Returns `None` if no backup needs it.
    pub(crate) fn of_content(retention: &Retention, id: BlobId, last_backup: u64, flaw: Flaw) -> Option<Loss> {
        let last = match last_backup {
            ONGOING => ONGOING,
            // The previous owner may have deleted its objects rightly.
            _ if is_inherited(retention, id) && flaw == Flaw::Missing => return None,
            _ => retention.last_to_need(id, last_backup)?.number,
        };
        // A backup that was made before the object existed cannot need it.
        let too_early = retention.backups.iter().take_while(|backup| !backup.next_ids.covers(id)).last();
        Some(Loss { flaw, first: too_early.map_or(0, |backup| backup.number + 1), last })
    }

    fn affects(&self, number: u64) -> bool {
        (self.first..=self.last).contains(&number)
    }
}

/// What a restore of a backup would give, as far as is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// All of it.
    Complete,
    /// All but the content that the stores lacked when it was made.
    Incomplete,
    /// Some content may be unreadable.
    MayLackContent {
        /// One of the objects with such content.
        object: BlobId,
        /// What is wrong with it.
        flaw: Flaw,
    },
    /// Nothing.
    Broken {
        /// Its own object, or that of a backup that it builds on.
        object: BlobId,
        /// What is wrong with it.
        flaw: Flaw,
    },
}

impl Verdict {
    /// A few words for it.
    pub fn state(&self) -> &'static str {
        match self {
            Verdict::Complete => "complete",
            Verdict::Incomplete => "lacks content",
            Verdict::MayLackContent { .. } => "may lack content",
            Verdict::Broken { .. } => "damaged",
        }
    }

    /// Names the object that the backup has lost.
    pub fn cause(&self) -> Option<String> {
        match self {
            Verdict::Complete | Verdict::Incomplete => None,
            Verdict::MayLackContent { object, flaw } | Verdict::Broken { object, flaw } => {
                Some(format!("object {:016x} {flaw}", object.0))
            }
        }
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.state())?;
        self.cause().map_or(Ok(()), |cause| write!(f, ": {cause}"))
    }
}

/// Backups that were dropped before their time, because the store was full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct EarlyExpiry {
    pub count: u64,
    /// When the last of them was dropped.
    pub elapsed_ms: u64,
}

/// What is known to be wrong with the backups in one store.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Findings {
    /// By the object's id. Those of the backups themselves sort first.
    pub losses: BTreeMap<BlobId, Loss>,
    pub early_expiry: Option<EarlyExpiry>,
}

/// Whether an object may be one of the store's previous owner.
pub(crate) fn is_inherited(retention: &Retention, id: BlobId) -> bool {
    retention.takeover.is_some_and(|takeover| takeover.next_ids.covers(id))
}

/// Whether an object is a backup, and not content.
pub(crate) fn is_backup(id: BlobId) -> bool {
    id.0 < FIRST_COPY
}

impl Findings {
    /// What a new owner of the store takes over from the `losses` in its newest backup, which has the number `newest`.
    pub(crate) fn inherited(mut losses: BTreeMap<BlobId, Loss>, newest: u64) -> Findings {
        // Its own checks find those of the chains, and of the files that it has restored.
        losses.retain(|id, _| !is_backup(*id));
        for loss in losses.values_mut() {
            loss.last = loss.last.min(newest);
        }
        Findings { losses, early_expiry: None }
    }

    /// Judges a backup. `was_complete` is whether the stores had all of its content when it was made.
    pub(crate) fn verdict(&self, number: u64, was_complete: bool) -> Verdict {
        // The losses of backups sort before those of content, so a broken chain is found first.
        match self.losses.iter().find(|(_, loss)| loss.affects(number)) {
            Some((&object, &Loss { flaw, .. })) if is_backup(object) => Verdict::Broken { object, flaw },
            _ if !was_complete => Verdict::Incomplete,
            Some((&object, &Loss { flaw, .. })) => Verdict::MayLackContent { object, flaw },
            None => Verdict::Complete,
        }
    }

    /// Whether nothing can be restored from a backup, so that no other may build on it.
    pub(crate) fn is_broken(&self, number: u64) -> bool {
        matches!(self.verdict(number, true), Verdict::Broken { .. })
    }

    /// The number of kept backups that a loss affects.
    pub(super) fn count_damaged(&self, retention: &Retention) -> u64 {
        retention.backups.iter().filter(|kept| self.verdict(kept.number, true) != Verdict::Complete).count() as u64
    }

    /// Records the result of reading content; `None` if it is intact.
    pub(crate) fn set(&mut self, id: BlobId, loss: Option<Loss>) {
        match loss {
            Some(loss) => self.losses.insert(id, loss),
            None => self.losses.remove(&id),
        };
    }

    /// Compares the `retired` content, each with its last backup, with a listing of the store.
    pub(crate) fn note_listing(
        &mut self,
        retention: &Retention,
        retired: impl Iterator<Item = (BlobId, u64)>,
        is_listed: impl Fn(BlobId) -> bool,
    ) {
        for (id, last_backup) in retired {
            if !is_listed(id) {
                self.losses.extend(Loss::of_content(retention, id, last_backup, Flaw::Missing).map(|loss| (id, loss)));
            } else if self.losses.get(&id).is_some_and(|loss| loss.flaw == Flaw::Missing) {
                self.losses.remove(&id);
            }
        }
    }

    /// Records that `count` backups were dropped to free a full store.
    pub(crate) fn note_early_expiry(&mut self, count: u64, elapsed_ms: u64) {
        let earlier = self.recent_expiry(elapsed_ms).map_or(0, |expiry| expiry.count);
        self.early_expiry = Some(EarlyExpiry { count: earlier + count, elapsed_ms });
    }

    fn recent_expiry(&self, elapsed_ms: u64) -> Option<EarlyExpiry> {
        self.early_expiry.filter(|expiry| elapsed_ms.abs_diff(expiry.elapsed_ms) < NOTICE_MS)
    }

    /// Ends the loss of a backup where a full one has begun a new chain, and bounds the number of losses.
    pub(crate) fn tidy(&mut self, retention: &Retention) {
        let chain_start = retention.backups.last().map_or(0, |newest| newest.chain_start);
        for (_, loss) in self.losses.range_mut(..BlobId(chain_start)) {
            loss.last = loss.last.min(chain_start - 1);
        }
        if let Some(&cut) = self.losses.keys().nth(MAX_LOSSES) {
            // The last loss that stays is widened to cover the dropped ones, so that no affected backup looks complete.
            let rest = self.losses.split_off(&cut);
            if let Some(mut last) = self.losses.last_entry() {
                let widened = last.get_mut();
                for loss in rest.values() {
                    widened.first = widened.first.min(loss.first);
                    widened.last = widened.last.max(loss.last);
                }
            }
        }
    }

    /// Says why the backup `newest` cannot be restored, or needs a key that is gone. Other damage to its content is damage
    /// to the live files, which has its own reports.
    pub(crate) fn describe_newest(&self, newest: u64) -> Option<String> {
        let verdict = self.verdict(newest, true);
        if let Verdict::Broken { .. } = verdict {
            return Some(format!("the newest backup cannot be restored, because {}", verdict.cause()?));
        }
        let (object, _) = self.losses.iter().find(|(_, loss)| loss.flaw == Flaw::LacksKey && loss.affects(newest))?;
        Some(format!(
            "files and their backups cannot be read, because object {:016x} {}: put that key back, and mount again",
            object.0,
            Flaw::LacksKey
        ))
    }

    /// Describes what the earlier backups have lost.
    pub(crate) fn describe_earlier(&self, retention: &Retention) -> Option<String> {
        let mut ended = self.clone();
        ended.losses.retain(|_, loss| loss.last != ONGOING);
        let mut broken = retention.backups.iter().filter(|kept| ended.is_broken(kept.number));
        if let Some(last) = broken.next_back() {
            let more = match broken.count() {
                0 => String::new(),
                count => format!(" and {count} of the earlier ones"),
            };
            return Some(format!(
                "backup {}{more} cannot be restored, because {}. Nothing is deleted for that: they expire at their usual \
                 time, and work again if the object is put back",
                last.number,
                ended.verdict(last.number, true).cause()?
            ));
        }
        retention.backups.iter().rev().find_map(|kept| {
            Some(format!(
                "backup {0} and some before it may lack content, because {1}. Mount one with `--from URL --at {0}`, and \
                 `nexus-fuse fsck --deep` lists its affected files",
                kept.number,
                ended.verdict(kept.number, kept.is_complete).cause()?
            ))
        })
    }

    /// What `status` says of the backups, whose newest has the number `newest`.
    pub(crate) fn conditions(&self, retention: &Retention, newest: u64, elapsed_ms: u64) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if let Some(problem) = self.describe_newest(newest) {
            conditions.push(Condition::new(ConditionKind::BackupFailing, problem));
        }
        if let Some(loss) = self.describe_earlier(retention) {
            conditions.push(Condition::new(ConditionKind::BackupContentLost, loss).warning());
        }
        if let Some(EarlyExpiry { count, .. }) = self.recent_expiry(elapsed_ms) {
            let notice = format!(
                "the store was full, so the oldest {count} of its backups were dropped early: enlarge it, or set \
                 --keep-backups"
            );
            conditions.push(Condition::new(ConditionKind::BackupsDropped, notice).warning());
        }
        conditions
    }
}
