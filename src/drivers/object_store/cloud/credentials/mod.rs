//! Where a bucket's credentials and connection settings come from. docs/reference/stores.md states the rules.
//!
//! Errors here are sentences for the user. They name a variable, a setting or a line, and never repeat a secret.

mod aws;
mod azure;
mod environment;
mod google;
mod http;
pub(super) mod refresh;
mod sleep;
mod text;

pub(crate) use aws::{s3, s3_http};
pub(crate) use azure::azure;
pub(crate) use environment::Environment;
pub(crate) use google::google;
pub(crate) use http::HttpSettings;
pub(crate) use sleep::SleepAware;

#[cfg(test)]
mod tests;
