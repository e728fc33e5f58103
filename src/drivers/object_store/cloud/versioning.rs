//! [`Versioning`]: notices a bucket in which deleting frees nothing, because it keeps old versions for ever.
//!
//! Replies carry a version id if the bucket has versioning, so other buckets get no further request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::StoreUrl;
use super::transport::Element;
use super::upload::multipart_cleanup::MultipartCleanup;

/// How often the lifecycle rules are read while the store is in use.
const RULES_INTERVAL: Duration = Duration::from_secs(600);

/// When the object in a reply was written. Only a new one proves what the bucket's setting is now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    New,
    Unknown,
}

/// What is known about the versions of one store.
pub(crate) struct Versioning {
    url: String,
    /// With a trailing slash, unless it is empty.
    prefix: String,
    /// Only S3 shows its lifecycle rules to the users of a bucket.
    s3: Option<Arc<MultipartCleanup>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_on: Option<bool>,
    lacks_rule: bool,
    rules_read_at: Option<Instant>,
}

impl Versioning {
    pub(super) fn new(url: &StoreUrl, s3: Option<Arc<MultipartCleanup>>) -> Versioning {
        let prefix = if url.prefix.is_empty() { String::new() } else { format!("{}/", url.prefix) };
        Versioning { url: url.to_string(), prefix, s3, state: Mutex::default() }
    }

    /// Takes note of an object's version id, and reads the lifecycle rules if that is due.
    pub(super) async fn note(&self, version: Option<&str>, age: Age) {
        {
            let mut state = self.state.lock();
            if age == Age::New || state.is_on.is_none() {
                state.is_on = Some(version.is_some_and(|id| !["", "null"].contains(&id)));
            }
            if state.is_on != Some(true) || state.rules_read_at.is_some_and(|at| at.elapsed() < RULES_INTERVAL) {
                return;
            }
            state.rules_read_at = Some(Instant::now());
        }
        // A bucket without rules answers with an error too.
        let has_rule = match &self.s3 {
            Some(s3) => s3.lifecycle().await.is_ok_and(|rules| expires_versions(&rules, &self.prefix)),
            None => false,
        };
        self.state.lock().lacks_rule = !has_rule;
    }

    /// Says that deleted objects stay, and what to do, unless they are known to go.
    pub(super) fn warning(&self) -> Option<String> {
        let state = self.state.lock();
        if state.is_on != Some(true) || !state.lacks_rule {
            return None;
        }
        let remedy = if self.s3.is_some() {
            format!(
                "Add this lifecycle rule to the bucket, and let the key read its lifecycle configuration: \
                 {{\"Status\":\"Enabled\",\"Filter\":{{\"Prefix\":{:?}}},\
                 \"NoncurrentVersionExpiration\":{{\"NoncurrentDays\":7}},\
                 \"Expiration\":{{\"ExpiredObjectDeleteMarker\":true}}}}",
                self.prefix
            )
        } else {
            "The storage account needs a lifecycle rule that deletes previous versions".to_owned()
        };
        Some(format!("{} has versioning, so what Nexus frees there stays, and is billed. {remedy}", self.url))
    }
}

/// Whether a lifecycle configuration removes the old versions of all blobs below `prefix`.
fn expires_versions(configuration: &str, prefix: &str) -> bool {
    let Some(root) = Element::parse(configuration) else { return false };
    for rule in &root.children {
        let Some(expiry) = rule.child("NoncurrentVersionExpiration") else { continue };
        // A blob has only one version, which a rule that spares the newest would never remove.
        let spares_newest = !["", "0"].contains(&expiry.text_of("NewerNoncurrentVersions").as_str());
        let filter = rule.child("Filter");
        let is_selective = filter.is_some_and(|filter| filter.children.iter().any(|part| part.name != "Prefix"));
        let covers_blobs = format!("{prefix}blobs/").starts_with(&filter.unwrap_or(rule).text_of("Prefix"));
        if rule.text_of("Status") == "Enabled" && covers_blobs && !spares_newest && !is_selective {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_removes_every_deleted_blob_counts() {
        let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>a/</Prefix></Filter>\
            <NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration>\
            </Rule></LifecycleConfiguration>";
        assert!(expires_versions(rule, "a/") && expires_versions(rule, "a/b/"));
        assert!(expires_versions(&rule.replace("<Prefix>a/</Prefix>", ""), "b/"));
        for (old, new) in [
            ("a/", "b/"),
            ("Enabled", "Disabled"),
            ("VersionExpiration", "VersionTransition"),
            ("<Prefix>a/</Prefix>", "<Tag><Key>k</Key></Tag>"),
            ("<NoncurrentDays>", "<NewerNoncurrentVersions>1</NewerNoncurrentVersions><NoncurrentDays>"),
        ] {
            assert!(!expires_versions(&rule.replace(old, new), "a/"), "{new}");
        }
    }
}
