//! Checks and edits the batches of Git LFS, in which a server says where each object is transferred, and with what login.
//!
//! Such a login may allow more than that transfer: GitLab's is good for pushes. So the relay keeps it, and adds it to
//! requests for that very URL. Before a push, Git LFS asks which objects the forge lacks. The question passes, but the
//! places to upload them do not come back.

use std::collections::VecDeque;
use std::io;

use hyper::Uri;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::denial::Denial;
use super::settings::{Settings, canonical_host};

pub(super) const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
const LOGIN_STAND_IN: &str = "Bearer stand-in-of-this-transfer";
/// The oldest are forgotten. A client asks for 100 objects at a time, and asks again after a failure.
const MAX_LOGINS: usize = 4096;

#[derive(Deserialize, PartialEq, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Operation {
    Download,
    Upload,
}

pub(super) fn is_batch(request: &Parts) -> bool {
    request.uri.path().ends_with("/objects/batch")
        && request.headers.get(CONTENT_TYPE).is_some_and(|given| given.as_bytes().starts_with(MEDIA_TYPE.as_bytes()))
}

pub(super) fn operation(request: &[u8]) -> Result<Operation, Denial> {
    #[derive(Deserialize)]
    struct Batch {
        operation: Operation,
        #[serde(flatten)]
        rest: Map<String, Value>,
    }
    // Go's parser ignores the case of keys, so an unknown one may be a second `operation`.
    let is_known = |key: &String| ["objects", "transfers", "ref", "hash_algo"].contains(&key.as_str());
    match serde_json::from_slice::<Batch>(request) {
        Ok(batch) if batch.rest.keys().all(is_known) => Ok(batch.operation),
        _ => Err(Denial::Unclassified("it is no request of Git LFS")),
    }
}

/// A server's response to a batch.
pub(super) struct BatchResponse(Value);

impl BatchResponse {
    pub(super) fn parse(body: &[u8]) -> io::Result<BatchResponse> {
        serde_json::from_slice(body).map(BatchResponse).map_err(|_| io::Error::other("the response is not Git LFS's"))
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }

    /// Each has an `href`, and perhaps a `header`. Old servers call them links.
    fn actions(&mut self) -> Vec<&mut Value> {
        let mut all = Vec::new();
        let Some(Value::Array(objects)) = self.0.get_mut("objects") else { return all };
        for (key, value) in objects.iter_mut().filter_map(Value::as_object_mut).flatten() {
            if let ("actions" | "_links", Value::Object(actions)) = (key.as_str(), value) {
                all.extend(actions.values_mut());
            }
        }
        all
    }

    pub(super) fn asks_for_transfer(&mut self) -> bool {
        !self.actions().is_empty()
    }
}

/// What a server has issued for one URL.
#[derive(Clone)]
pub(super) struct Login {
    host: String,
    url: Uri,
    pub authorization: HeaderValue,
    /// The names of the secrets with which it was obtained.
    pub secrets: Vec<String>,
}

#[derive(Default)]
pub(super) struct Logins(Mutex<VecDeque<Login>>);

impl Logins {
    /// Takes out the logins for hosts with a secret, and leaves stand-ins. The relay sees no request to another host.
    pub(super) fn take_from(&self, response: &mut BatchResponse, settings: &Settings, secrets: &[String]) {
        let mut all = self.0.lock();
        for action in response.actions() {
            let Some(Value::String(href)) = action.get("href") else { continue };
            let Ok(url) = href.parse::<Uri>() else { continue };
            let Some(Ok(host)) = url.authority().map(|named| canonical_host(named.as_str())) else { continue };
            if !settings.secrets.iter().any(|secret| secret.hosts.contains(&host)) {
                continue;
            }
            let Some(Value::Object(headers)) = action.get_mut("header") else { continue };
            let found = headers.iter_mut().find(|(name, _)| name.eq_ignore_ascii_case(AUTHORIZATION.as_str()));
            let Some((_, Value::String(value))) = found else { continue };
            let Ok(authorization) = HeaderValue::from_bytes(value.as_bytes()) else { continue };
            LOGIN_STAND_IN.clone_into(value);
            if all.len() == MAX_LOGINS {
                all.pop_front();
            }
            all.push_back(Login { host, url, authorization, secrets: secrets.to_vec() });
        }
    }

    /// The login for which a request has the stand-in.
    pub(super) fn find(&self, host: &str, request: &Parts) -> Option<Login> {
        if request.headers.get(AUTHORIZATION)? != LOGIN_STAND_IN {
            return None;
        }
        let is_for_it = |one: &&Login| one.host == host && one.url.path_and_query() == request.uri.path_and_query();
        self.0.lock().iter().rfind(is_for_it).cloned()
    }
}
