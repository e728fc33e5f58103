//! Lets tests shrink a daemon's memtables, segments and batches, so that a small tree crosses all their limits.

use std::sync::LazyLock;

/// The environment variable that selects the tiny sizes. It works only in builds with debug assertions.
const VARIABLE: &str = "NEXUS_TINY_SIZES";

/// Returns `usual`, or `tiny` if a test has asked for tiny sizes.
pub fn or_tiny<T>(usual: T, tiny: T) -> T {
    static IS_TINY: LazyLock<bool> = LazyLock::new(|| cfg!(debug_assertions) && std::env::var_os(VARIABLE).is_some());
    if *IS_TINY { tiny } else { usual }
}
