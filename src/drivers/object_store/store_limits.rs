//! [`StoreLimits`]: the request and bandwidth limits of a store.

/// The limits of one store. `None` means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreLimits {
    /// Requests in flight.
    pub max_requests: Option<u32>,
    /// Bytes uploaded per second.
    pub upload: Option<u64>,
    /// Bytes downloaded per second.
    pub download: Option<u64>,
}
