//! Gives buffered writes a second chance if they have timed out although the zone has a quorum.
//!
//! That happens when this process was suspended for longer than the quorum timeout. Dropping the writes would leave
//! a file empty whose truncation has committed.

use nexus_kernel::model::Inode;
use nexus_kernel::{Error, Result};

use super::{Round, Shared};

impl Shared {
    /// Proposes the layers and returns the result of each.
    pub(super) fn propose_with_retry(&self, rounds: &[Round]) -> Vec<Result<()>> {
        let before: Vec<Option<Inode>> = rounds.iter().map(|round| self.sink.inode(round.ino).ok().flatten()).collect();
        let mut results = self.propose(rounds);
        for ((round, before), result) in rounds.iter().zip(before).zip(&mut results) {
            if !matches!(result, Err(Error::NoQuorum(_))) || round.layer.is_touch() {
                continue;
            }
            if self.sink.catch_up(round.ino).is_err() {
                break;
            }
            let (Some(before), Ok(Some(now))) = (before, self.sink.inode(round.ino)) else { continue };
            // If the file has changed in any other way, the writes may have been applied and then replaced.
            if (now.mtime, now.size) == (before.mtime, before.size) {
                *result = self.propose(std::slice::from_ref(round)).into_iter().collect();
            } else if round.layer.over(now).mtime == now.mtime {
                *result = Ok(());
            }
        }
        results
    }
}
