//! Wall-clock milliseconds, for ages and delays. The clock may be set back, which only affects how long GC waits.

use nexus_kernel::Clock;

/// Milliseconds since 1970.
pub(crate) fn now_ms(clock: &dyn Clock) -> u64 {
    let now = clock.now();
    u64::try_from(now.sec).unwrap_or(0).saturating_mul(1_000).saturating_add(u64::from(now.nsec / 1_000_000))
}
