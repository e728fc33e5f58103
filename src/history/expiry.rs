//! Keeps expired branches for a while, and then removes them.
//!
//! An expired branch is closed to its token and to remote writers. It can still be read, merged, or given more time.

use std::cmp::Reverse;
use std::fs;

use nexus_kernel::BranchId;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::model::Branch;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::date;

use crate::branch_notes::{NOTES_DIR, Notes, USED, expiry, read_time};
use crate::clients::note::write_note;
use crate::error::Result;
use crate::names;

const KEEP_SEC: i64 = 3 * 24 * 3600;
/// Each branch holds one of the snapshots that a zone can have. Beyond this number, the oldest go early.
const MAX_KEPT: usize = 1024;
/// How often the use of an expired branch is recorded.
const USED_INTERVAL_SEC: i64 = 600;
/// How long before the expiry clients are warned.
const WARNINGS: [Notice; 2] = [Notice { sec: 60, text: "a minute" }, Notice { sec: 15 * 60, text: "15 minutes" }];
/// Leaves room in a name for the mark of an expired branch.
const MAX_STEM_BYTES: usize = 64;

struct Notice {
    sec: i64,
    text: &'static str,
}

/// An expired branch that nobody has open.
struct Unused {
    id: u64,
    until: i64,
}

impl Notes<'_> {
    fn now_sec(&self) -> i64 {
        self.0.catalog.engine.root.now().sec
    }

    /// When the branch with this id will be removed, in seconds since 1970, if it has expired.
    pub fn kept_until(&self, id: u64) -> Option<i64> {
        let dir = self.0.catalog.notes_dir(BranchId(id));
        let expired = expiry(&dir).filter(|expires| *expires <= self.now_sec())?;
        // If the note cannot be read, the branch may have been used just now.
        let used = read_time(&dir.join(USED)).unwrap_or(Some(self.now_sec()));
        Some(expired.max(used.unwrap_or(expired)).saturating_add(KEEP_SEC))
    }

    /// What the clients of the branch with this id are told if it has expired, or is about to.
    pub fn expiry_warning(&self, id: u64) -> Option<String> {
        let expires = self.branch_expiry(id)?;
        let left_sec = expires.saturating_sub(self.now_sec());
        let within = WARNINGS.into_iter().find(|notice| left_sec <= notice.sec)?.text;
        let time = |sec| date::format(sec, "%Y-%m-%d %H:%M:%S UTC");
        let state = match self.kept_until(id) {
            Some(until) => format!("has expired, and its files are kept until {}", time(until)),
            None => format!("expires within {within}, at {}", time(expires)),
        };
        let (name, _) = self.0.branch_ids().ok()?.into_iter().find(|(_, other)| *other == id)?;
        let branch = names::subject("branch", &name);
        let is_one_word = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
        let word = if is_one_word { &name } else { "NAME" };
        Some(format!("{branch} {state}. On the server, `nexus-fuse branch set {word} --ttl 1h` gives it more time"))
    }

    /// Renames an expired branch that has the name of a new one, unless it is in use. The caller has begun a change.
    pub(crate) fn free_name(&self, name: &str) -> Result<()> {
        let catalog = &self.0.catalog;
        let Some(record) = catalog.branch_named(name)? else { return Ok(()) };
        let id = record.id;
        if self.kept_until(id.0).is_none() || self.0.check_removable(name).is_err() {
            return Ok(());
        }
        let stem = name.get(..name.floor_char_boundary(MAX_STEM_BYTES)).unwrap_or_default();
        let new_name = names::from_time(catalog, &format!("{stem}.expired-"), catalog.engine.root.now())?;
        let users = catalog.users.lock();
        if users.contains_key(&id) {
            return Ok(());
        }
        let put = HistoryOp::PutBranch(Branch { name: new_name.clone(), mount_point: None, ..record });
        catalog.propose(&catalog.host(), put).map_err(|error| catalog.error("rename the expired branch", error))?;
        // An open branch has a copy of its record.
        catalog.close(id);
        tracing::info!("the expired branch {name} is kept as {new_name}");
        Ok(())
    }

    /// Removes the expired branches that have been kept for long enough.
    pub(crate) fn remove_expired_branches(&self) {
        let catalog = &self.0.catalog;
        let Ok(dirs) = fs::read_dir(catalog.engine.dir.path().join(NOTES_DIR)) else { return };
        let now = self.now_sec();
        let mut unused = Vec::new();
        for dir in dirs.flatten() {
            let Ok(id) = u64::from_str_radix(&dir.file_name().to_string_lossy(), 16) else { continue };
            let Some(until) = self.kept_until(id) else { continue };
            if !catalog.users.lock().contains_key(&BranchId(id)) {
                unused.push(Unused { id, until });
            } else if until < now + KEEP_SEC - USED_INTERVAL_SEC
                && let Err(error) = write_note(&dir.path().join(USED), &now.to_string(), true)
            {
                tracing::warn!("cannot record that an expired branch is in use: {error}");
            }
        }
        unused.cold_sort_by_key(|branch| Reverse(branch.until));
        for (newer, Unused { id, until }) in unused.into_iter().enumerate() {
            if until <= now || newer >= MAX_KEPT {
                self.remove_if_expired(id);
            }
        }
    }

    fn remove_if_expired(&self, id: u64) {
        let _not_being_extended = self.0.catalog.expiring.lock();
        let (Some(_), Ok(all)) = (self.kept_until(id), self.0.branch_ids()) else { return };
        let Some((name, _)) = all.into_iter().find(|(_, other)| *other == id) else {
            return self.0.catalog.remove_notes(BranchId(id));
        };
        match self.0.remove_branch(&name) {
            Ok(()) => tracing::info!("removed branch {name}, which has expired"),
            Err(error) => tracing::debug!("an expired branch stays for now: {error}"),
        }
    }
}
