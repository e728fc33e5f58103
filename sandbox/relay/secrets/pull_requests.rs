//! [`PullRequests`]: those that one sandbox has opened, and on which it may set labels, assignees and reviewers.
//!
//! GitHub takes those in further requests. The relay learns which pull request is new from the forge's response alone.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde_json::Value;

use super::denial::Denial;

/// The oldest are forgotten. Most pull requests have two names.
const MAX_NAMES: usize = 2000;

/// How a request refers to a pull request.
#[derive(PartialEq, Debug)]
pub(super) enum PullRequestName {
    /// Its id in GraphQL.
    Node(String),
    /// `OWNER/REPOSITORY/NUMBER`, in lower case.
    Numbered(String),
}

impl PullRequestName {
    pub(super) fn numbered(owner: &str, repository: &str, number: &str) -> PullRequestName {
        PullRequestName::Numbered(format!("{owner}/{repository}/{number}").to_ascii_lowercase())
    }
}

/// The API through which a pull request is opened.
#[derive(Clone, Copy)]
pub(super) enum Api {
    Rest,
    GraphQl,
}

struct Opened {
    host: String,
    name: PullRequestName,
}

#[derive(Default)]
pub(super) struct PullRequests(Mutex<VecDeque<Opened>>);

impl PullRequests {
    /// Reads the response to a request that opens one. A response that names none allows nothing.
    pub(super) fn note_opened(&self, host: &str, api: Api, response: &[u8]) {
        let Ok(response) = serde_json::from_slice::<Value>(response) else { return };
        let (id, url) = match api {
            Api::Rest => ("/node_id", "/html_url"),
            Api::GraphQl => ("/data/createPullRequest/pullRequest/id", "/data/createPullRequest/pullRequest/url"),
        };
        if let Some(Value::String(id)) = response.pointer(id) {
            self.add(host, PullRequestName::Node(id.clone()));
        }
        if let Some(Value::String(url)) = response.pointer(url)
            && let [.., owner, repository, "pull" | "pulls", number] = Vec::from_iter(url.split('/')).as_slice()
        {
            self.add(host, PullRequestName::numbered(owner, repository, number));
        }
    }

    fn add(&self, host: &str, name: PullRequestName) {
        let mut all = self.0.lock();
        if all.len() == MAX_NAMES {
            all.pop_front();
        }
        all.push_back(Opened { host: host.to_owned(), name });
    }

    pub(super) fn check_own(&self, host: &str, name: &PullRequestName) -> Result<(), Denial> {
        let is_own = self.0.lock().iter().any(|opened| opened.host == host && opened.name == *name);
        if is_own { Ok(()) } else { Err(Denial::OtherPullRequest) }
    }
}
