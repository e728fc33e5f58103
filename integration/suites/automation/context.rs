//! context

use nexus_harness::case::Case;
use nexus_harness::lab::Lab;

pub fn cases(_: &Lab) -> Vec<Case> {
    Vec::new()
}
