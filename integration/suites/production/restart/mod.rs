//! Restarts.

use nexus_harness::case::Case;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    Vec::new()
}
