//! What the store commands share: their timeout, and the table of stores and limits.

use std::time::Duration;

use nexus_control::{SpecLimits, StoreStatus};

use crate::output::{count, size, table};

/// The timeout of requests about stores. Removing a store first collects its garbage.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);

/// A table of stores, for `store ls` and `status`.
pub(crate) fn store_table<'a>(stores: impl Iterator<Item = &'a StoreStatus>) -> Vec<String> {
    let rows = stores.map(|store| {
        let volatile = if store.volatile { " (in memory: LOST when the daemon exits)" } else { "" };
        let url = format!("{}{volatile}", store.url);
        [
            store.name.clone(),
            url,
            size(store.waiting_bytes),
            size(store.cached_bytes),
            describe_limits(limits_of(store)),
        ]
    });
    table(["STORE", "URL", "PENDING", "CACHED", "LIMITS"], rows)
}

pub(super) fn limits_of(store: &StoreStatus) -> SpecLimits {
    SpecLimits { max_requests: store.max_requests, upload: store.upload_limit, download: store.download_limit }
}

/// Request and bandwidth limits as text.
pub(crate) fn describe_limits(limits: SpecLimits) -> String {
    let requests = limits.max_requests.map(|requests| count(requests.into(), "request"));
    let up = limits.upload.map(|rate| format!("{}/s up", size(rate)));
    let down = limits.download.map(|rate| format!("{}/s down", size(rate)));
    let all: Vec<String> = [requests, up, down].into_iter().flatten().collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_limits_that_are_set_are_described() {
        let mut store = StoreStatus::default();
        assert_eq!(describe_limits(limits_of(&store)), "none");
        store.max_requests = Some(4);
        store.download_limit = Some(10 << 20);
        assert_eq!(describe_limits(limits_of(&store)), "4 requests, 10 MiB/s down");
    }
}
