//! [`Disconnection`]: the signal that ends a member's waits for the others when it goes offline.

use nexus_kernel::Result;
use tokio::sync::watch;

use super::offline_error;

/// Set from the moment that a member goes offline until a quorum responds again.
pub(crate) struct Disconnection(watch::Sender<bool>);

impl Default for Disconnection {
    fn default() -> Disconnection {
        Disconnection(watch::Sender::new(false))
    }
}

impl Disconnection {
    pub(super) fn set(&self, is_set: bool) {
        self.0.send_replace(is_set);
    }

    pub(crate) fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Fails if the signal is set.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_set() { Err(offline_error()) } else { Ok(()) }
    }

    /// Runs `wait`, and fails as soon as the signal is set.
    pub(crate) async fn interrupt<T>(&self, wait: impl Future<Output = Result<T>>) -> Result<T> {
        let mut signal = self.0.subscribe();
        tokio::select! {
            biased;
            () = async { drop(signal.wait_for(|is_set| *is_set).await) } => Err(offline_error()),
            result = wait => result,
        }
    }
}
