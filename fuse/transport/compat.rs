//! Deprecated names of public items.

use std::io;

use crate::{Notifier, Reply, Transport};

#[deprecated(note = "use `Reply`")]
#[doc(hidden)]
pub type Answer = Reply;

impl Transport {
    #[deprecated(note = "use `unavailable_reason`")]
    #[doc(hidden)]
    pub fn hindrance(self) -> Option<String> {
        self.unavailable_reason()
    }
}

impl Notifier {
    #[deprecated(note = "use `prune`")]
    #[doc(hidden)]
    pub fn unneeded(&self, node: u64) -> io::Result<bool> {
        self.prune(node)
    }
}
