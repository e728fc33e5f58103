//! [`Settings`]: the secrets of one sandbox, and what they may be used for.

use std::io;

use crate::error::Error;
use crate::hello::HTTPS_PORT;
use crate::rules::{check_host, is_host_name, parse_range, split_port};

/// Where a secret's value comes from.
pub trait SecretValue: Send + Sync {
    /// The current value, in printable ASCII. This is called for each request. An error never quotes the value.
    fn get(&self) -> io::Result<String>;
    /// A server has answered it with status 401, so it may have been rotated.
    fn note_rejected(&self);
}

/// All hosts are results of [`canonical_host`].
#[derive(Default)]
pub struct Settings {
    pub secrets: Vec<Secret>,
    /// The hosts that take only reads, new pull requests and the pushes of `push`.
    pub forges: Vec<String>,
    pub push: Option<PushRule>,
}

pub struct Secret {
    pub name: String,
    pub stand_in: String,
    pub hosts: Vec<String>,
    pub value: Box<dyn SecretValue>,
}

pub struct PushRule {
    pub host: String,
    /// The path, without `.git` and without slashes at its ends.
    pub repository: String,
    /// Names of branches, each with at most one `*`.
    pub branches: Vec<String>,
}

/// Checks the host of a secret, and returns it in lower case, with its port unless that is 443.
pub fn canonical_host(text: &str) -> Result<String, Error> {
    let lower = text.to_ascii_lowercase();
    let (name, port) = split_port(&lower);
    let name = name.strip_suffix('.').unwrap_or(name);
    if !is_host_name(name) || name == "localhost" || parse_range(name).is_some() {
        let problem = "a secret needs the name of one HTTPS server, such as api.example.com or api.example.com:8443";
        return Err(Error::BadHost { text: text.to_owned(), problem });
    }
    check_host(text)?;
    Ok(join_host(name, port.and_then(|port| port.parse().ok()).unwrap_or(HTTPS_PORT)))
}

pub(super) fn join_host(name: &str, port: u16) -> String {
    if port == HTTPS_PORT { name.to_owned() } else { format!("{name}:{port}") }
}
