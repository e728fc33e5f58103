//! Recounts the quotas of a zone or branch, for both the check and the repair.

use std::collections::BTreeSet;

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, QUOTA};
use nexus_kernel::model::{self, Amount, OrphanCharge, Quota};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::quota::{QuotaDirs, count};
use nexus_kernel::{Ino, Result, Table};

use super::history::Write;
use super::holders::scan_prefix;

/// Returns what is wrong with the records of quotas, each with the write that corrects it.
pub(super) fn corrections(state: &dyn MetaRead) -> Result<Vec<(String, Write)>> {
    let (mut records, mut dirs, mut found) = (Vec::new(), BTreeSet::new(), Vec::new());
    scan_prefix(state, &[QUOTA], |key, value| {
        records.extend((key != [QUOTA]).then(|| (Key::from(key), Bytes::copy_from_slice(value))));
        Ok(())
    })?;
    for (key, value) in records {
        let ino = history_keys::numbers(&key).map_or(Ino(0), |[_, ino]| Ino(ino));
        let inode = state.inode(ino)?;
        let is_live_dir = ino == Quota::WHOLE_BRANCH || inode.is_some_and(|inode| inode.is_dir() && inode.nlink > 0);
        if key == Quota::key(ino)
            && is_live_dir
            && let Ok(quota) = model::decode::<Quota>("quota", &value)
        {
            dirs.insert(ino);
            if let Some(total) = count(state, ino, &quota, usize::MAX)?.filter(|total| *total != quota.total) {
                let of = if ino == Quota::WHOLE_BRANCH { String::new() } else { format!(" of directory {ino}") };
                let text = format!("the quota{of} counts {}, but covers {}", describe(quota.total), describe(total));
                found.push((text, (Table::Sys, key, Some(model::encode(&Quota { total, ..quota })?))));
            }
        } else if key != OrphanCharge::key(ino)
            || dirs.is_empty()
            || inode.is_none_or(|inode| inode.nlink > 0)
            || model::decode::<OrphanCharge>("quota", &value).is_err()
        {
            found.push((format!("the quota record of inode {ino} is unreadable or stale"), (Table::Sys, key, None)));
        }
    }
    let list = QuotaDirs::encode(&dirs);
    if state.get(Table::Sys, &[QUOTA])? != list {
        found.push(("the list of quotas is wrong".to_owned(), (Table::Sys, Key::from([QUOTA]), list)));
    }
    Ok(found)
}

fn describe(Amount { bytes, inodes }: Amount) -> String {
    format!("{bytes} bytes in {inodes} inodes")
}
