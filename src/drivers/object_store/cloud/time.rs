//! Reads the clock of a store, as a second opinion on this machine's.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use object_store::GetOptions;

use super::{CloudStore, StoreUrl};

/// An extension of a request that receives the `Date` of its reply, in Unix milliseconds.
#[derive(Clone, Default)]
pub(super) struct ReplyDate(Arc<OnceLock<i64>>);

impl ReplyDate {
    pub(super) fn set_from(&self, headers: &http::HeaderMap) {
        if let Some(Ok(text)) = headers.get(http::header::DATE).map(|value| value.to_str())
            && let Ok(date) = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text)
        {
            self.0.get_or_init(|| date.as_millisecond());
        }
    }
}

impl CloudStore {
    /// The store's time in Unix milliseconds, to within a second, unless it does not tell.
    pub fn time_ms(&self) -> Option<i64> {
        let url: StoreUrl = self.remote.name.parse().ok()?;
        if let Some(folder) = url.folder() {
            return time_in(folder);
        }
        let date = ReplyDate::default();
        let mut options = GetOptions::new();
        options.extensions.insert(date.clone());
        let remote = self.opening();
        remote.counters.gets.fetch_add(1, Ordering::Relaxed);
        let request = async move {
            let reply = remote.objects.get_opts(&remote.key("NEXUS"), options).await;
            reply.map_err(|error| remote.failed(&error))?.bytes().await.map_err(|error| remote.failed(&error))
        };
        self.run(request).ok()?;
        date.0.get().copied()
    }
}

/// The time of a new file, which on a network file system is the server's.
fn time_in(folder: &Path) -> Option<i64> {
    // After a crash, a file of this name is removed like an unfinished upload.
    let path = folder.join(format!("NEXUS#0{}", std::process::id()));
    let stat = rustix::fs::fstat(File::create(&path).ok()?);
    fs::remove_file(&path).ok()?;
    let stat = stat.ok()?;
    Some(stat.st_mtime * 1000 + i64::try_from(stat.st_mtime_nsec / 1_000_000).ok()?)
}
