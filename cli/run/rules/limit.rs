//! Parses the limits of quotas and runs.

use std::str::FromStr;

use nexus::config::input;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use serde::Deserialize;

/// A limit of size, on the command line or in the profile of a run.
#[derive(Deserialize, Debug, Clone, Copy, PartialEq)]
#[serde(try_from = "String")]
pub struct SizeLimit {
    /// `u64::MAX` stands for no limit.
    pub bytes: u64,
}

impl SizeLimit {
    /// The limit, if there is one.
    pub fn finite(self) -> Option<u64> {
        (self.bytes != u64::MAX).then_some(self.bytes)
    }
}

impl FromStr for SizeLimit {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<SizeLimit> {
        limit(text, input::size).map(|bytes| SizeLimit { bytes })
    }
}

impl TryFrom<String> for SizeLimit {
    type Error = CodedError;

    fn try_from(text: String) -> CodedResult<SizeLimit> {
        text.parse()
    }
}

pub fn inodes(text: &str) -> CodedResult<u64> {
    limit(text, input::count)
}

/// Zero is refused, because other quota tools take it to mean no limit.
fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> CodedResult<u64> {
    match if input::is_unlimited(text) { u64::MAX } else { parse(text).or_code(ErrorCode::InvalidInput)? } {
        0 => Err(error!(InvalidInput, "a limit must be above zero").hint("use `none` for no limit")),
        limit => Ok(limit),
    }
}
