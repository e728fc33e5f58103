//! [`EventFacts`]: the structured fields of an event.
//!
//! Journals and the hash chain store them as the text `detail`, whose meaning depends on the operation. This is the only
//! code that decodes it for files. `encoding/` decodes the detail of a connection.

use serde::Serialize;

use super::Event;

/// What an event says beyond its operation and paths. In JSON, what does not apply is left out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct EventFacts {
    /// The file was opened for reading.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read: bool,
    /// The file was opened for writing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub write: bool,
    /// The destination of a rename or exchange existed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
    /// What has made the change, if not a system call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

/// An operation that changes many files at once. All its events have the same time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Cause {
    /// The merge of a branch or of a job's result.
    Merge {
        /// The branch. It is recorded only while there are observers.
        branch: Option<String>,
        /// The job.
        job: Option<u64>,
        /// Whose work it is. It is recorded only while there are observers.
        principal: Option<String>,
    },
    /// The undo of a run.
    Undo {
        /// The run's agent, as `agent:NAME`.
        principal: String,
        /// The run's generation.
        generation: u64,
    },
    /// The restore of a snapshot.
    Restore,
    /// Any other, such as the return of an offline member.
    Other,
}

impl Event {
    /// Returns the structured fields. A `symlink` has no cause here, because its detail may be the link's target.
    pub fn facts(&self) -> EventFacts {
        EventFacts::decode(&self.op, &self.detail)
    }
}

impl EventFacts {
    pub(crate) fn decode(op: &str, detail: &str) -> EventFacts {
        let none = EventFacts::default();
        match op {
            _ if detail.is_empty() => none,
            "open" => EventFacts { read: detail.contains("read"), write: detail.contains("write"), ..none },
            "rename" | "exchange" => EventFacts { replaced: detail == "replaced", ..none },
            "create" | "mkdir" | "link" | "write" | "unlink" | "rmdir" => {
                EventFacts { cause: Cause::decode(detail).or(Some(Cause::Other)), ..none }
            }
            // A system call's detail lists the attributes.
            "setattr" => EventFacts { cause: Cause::decode(detail), ..none },
            _ => none,
        }
    }
}

impl Cause {
    /// Ends the detail of an undo that takes back a step or some hunks.
    pub(crate) const REVERT_SUFFIX: &str = " in part";

    /// The caller must know that `detail` is not a text that a user has chosen.
    pub(crate) fn decode(detail: &str) -> Option<Cause> {
        if let Some(run) = detail.strip_prefix("undo ") {
            let (principal, generation) = run.trim_end_matches(Cause::REVERT_SUFFIX).split_once(" run ")?;
            return Some(Cause::Undo { principal: principal.to_owned(), generation: generation.parse().ok()? });
        }
        let (what, principal) = match detail.rsplit_once(" for ") {
            Some((what, principal)) => (what, Some(principal.to_owned())),
            None => (detail, None),
        };
        let branch = what.strip_prefix("merge branch ").map(str::to_owned);
        let job = what.strip_prefix("merge job ").and_then(|job| job.parse().ok());
        if detail == "merge" || branch.is_some() || job.is_some() {
            return Some(Cause::Merge { branch, job, principal });
        }
        (detail == "restore").then_some(Cause::Restore)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_details_that_releases_have_stored_are_decoded() {
        fn merge(branch: Option<&str>, job: Option<u64>, principal: Option<&str>) -> serde_json::Value {
            json!({ "cause": { "kind": "merge", "branch": branch, "job": job, "principal": principal } })
        }
        let undo = json!({ "cause": { "kind": "undo", "principal": "agent:a", "generation": 3 } });
        for (op, detail, facts) in [
            ("open", "read write", json!({ "read": true, "write": true })),
            ("rename", "replaced", json!({ "replaced": true })),
            ("create", "", json!({})),
            ("create", "merge", merge(None, None, None)),
            ("write", "merge job 7", merge(None, Some(7), None)),
            ("unlink", "merge job 7 for user:bob", merge(None, Some(7), Some("user:bob"))),
            ("setattr", "merge branch idea for owner", merge(Some("idea"), None, Some("owner"))),
            ("setattr", "mode=0644", json!({})),
            ("mkdir", "undo agent:a run 3", undo),
            ("link", "restore", json!({ "cause": { "kind": "restore" } })),
            ("rmdir", "offline merge", json!({ "cause": { "kind": "other" } })),
            ("symlink", "merge job 7", json!({})),
            ("denied", "merge branch idea for owner: hook tests: no", json!({})),
        ] {
            assert_eq!(json!(EventFacts::decode(op, detail)), facts, "{op} {detail}");
        }
    }
}
