//! [`QuotaOp`]: the commands of quotas.

use serde::{Deserialize, Serialize};

use super::{Command, HistoryOp};
use crate::ids::Ino;
use crate::model::Amount;

/// The command version that introduced quotas.
pub(crate) const QUOTA_VERSION: u8 = 14;

/// A change to the quotas of a zone or branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are named as in the model")]
pub enum QuotaOp {
    /// Creates a quota, or changes the limits that are given. Fails with `TooManyLinks` if the zone has too many.
    ///
    /// Quotas need the name index: while that is incomplete, this only switches the index on, and the outcome's count
    /// is 1.
    Set { dir: Ino, bytes: Option<u64>, inodes: Option<u64>, base: Amount },
    /// Removes a quota.
    Remove { dir: Ino },
    /// Continues the first count of a large directory over at most `budget` inodes. The outcome's count is 1 if more
    /// remain.
    Count { dir: Ino, budget: u32 },
    /// Takes an unnamed file out of all quotas.
    Exempt { ino: Ino },
}

impl From<QuotaOp> for Command {
    fn from(op: QuotaOp) -> Command {
        HistoryOp::Quota(op).into()
    }
}
