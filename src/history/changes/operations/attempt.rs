//! Repeats an operation whose files have changed under it, and explains why it failed.

use nexus_errors::{CodedError, error};
use nexus_kernel::{Error as KernelError, ReadSet, Result as KernelResult};

use crate::catalog::{Catalog, Timeline};
use crate::changes::memory::Budget;
use crate::error::{Error, Result};

/// How often an operation starts over because the files that it concerns have changed since it read them.
const MAX_ATTEMPTS: usize = 16;

/// Why an attempt failed.
pub(crate) enum Failure {
    Kernel(KernelError),
    /// A reason that does not name the operation yet.
    Obstacle(CodedError),
    /// An error that is ready for the user.
    Refused(Error),
}

impl From<KernelError> for Failure {
    fn from(error: KernelError) -> Failure {
        Failure::Kernel(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Refused(error)
    }
}

pub(crate) type Attempt<T> = std::result::Result<T, Failure>;

impl Catalog {
    /// Runs `attempt` until its files hold still. Errors call the operation `action`.
    pub(crate) fn retry<T>(&self, action: &str, attempt: impl FnMut() -> Attempt<T>) -> Result<T> {
        self.repeat(attempt).map_err(|failure| match failure {
            Failure::Kernel(error) => self.error(action, error),
            Failure::Obstacle(why) => Error::refused(format!("cannot {action}"), why),
            Failure::Refused(error) => error,
        })
    }

    /// Runs `attempt` until its files hold still, within the memory budget.
    pub(super) fn repeat<T>(&self, mut attempt: impl FnMut() -> Attempt<T>) -> Attempt<T> {
        let budget = Budget::of(self.memory_bytes);
        for _ in 0..MAX_ATTEMPTS {
            let why = match attempt() {
                Err(Failure::Kernel(KernelError::Conflict | KernelError::Stale)) => continue,
                Err(Failure::Kernel(KernelError::NotPermitted)) => {
                    error!(PermissionDenied, "it would change a file that is immutable or append-only")
                        .hint("clear that with chattr first")
                }
                Err(Failure::Kernel(KernelError::Interrupted)) => {
                    error!(Interrupted, "it was interrupted, and has changed nothing")
                }
                Err(Failure::Kernel(error)) => budget.refusal().ok_or(error)?,
                outcome => return outcome,
            };
            return Err(Failure::Obstacle(why));
        }
        let why = error!(Busy, "the files keep changing").hint("stop the programs that write to them, and try again");
        Err(Failure::Obstacle(why))
    }
}

/// Makes reads of a replicated zone see the other members' changes, and with `flush`, this node's buffered writes.
pub(crate) fn make_current(timeline: &Timeline, flush: bool) -> KernelResult<()> {
    if flush && timeline.zone.is_replicated() {
        // Without a quorum this fails promptly, whereas a buffered change waits for the whole quorum timeout.
        timeline.zone.confirm_quorum()?;
        timeline.zone.sync()?;
    }
    timeline.zone.try_read_barrier(ReadSet::Anything).map(drop)
}
