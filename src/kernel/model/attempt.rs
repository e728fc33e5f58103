//! [`Attempt`]: the mark with which a zone lets at most one attempt of a job merge.

use serde::{Deserialize, Serialize};

use super::history_keys::{self, JOURNAL};
use crate::ports::metastore::Key;

/// The latest attempt of a job. Marks are ordered by number and then by state, and a job's mark only grows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Attempt {
    /// A random number that identifies the job.
    pub job: u64,
    /// The attempt's number.
    pub number: u64,
    /// How far it has come.
    pub state: AttemptState,
}

/// The state of an [`Attempt`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AttemptState {
    /// It may merge.
    Running,
    /// It has not merged, and never will.
    Revoked,
    /// It has merged. No later attempt can start.
    Merged,
}

impl Attempt {
    /// The key of a job's mark.
    pub(crate) fn key(job: u64) -> Key {
        history_keys::key(JOURNAL, &[2, job])
    }
}
