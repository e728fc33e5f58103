//! Parses the values that many flags and files have: paths, durations and the names of agents.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use nexus::config::input;
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};

/// Parses a path whose `~` no shell has expanded, as in `--flag=~/file`.
pub fn typed_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| input::path(&path))
}

/// Parses a lifetime, in seconds. It needs a unit.
pub fn ttl(text: &str) -> CodedResult<u64> {
    match seconds(text)? {
        0 => Err(error!(InvalidInput, "invalid duration {text:?}: it must be at least one second")),
        seconds => Ok(seconds),
    }
}

/// Parses an agent's name, with or without `agent:`.
pub fn agent_name(text: &str) -> CodedResult<String> {
    match text.strip_prefix("agent:").unwrap_or(text) {
        "" => Err(error!(InvalidInput, "expected the name of an agent")),
        name => Ok(name.to_owned()),
    }
}

/// Parses a duration in whole seconds, which must have a unit.
pub fn seconds(text: &str) -> CodedResult<u64> {
    input::duration_with_unit(text).and_then(|time| input::whole_seconds(text, time)).or_code(ErrorCode::InvalidInput)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lifetime_is_whole_seconds_with_a_unit() {
        assert_eq!(ttl("2h"), Ok(7200));
        for (text, why) in [("30", "no unit"), ("0s", "at least"), ("1.5s", "whole seconds")] {
            assert!(ttl(text).unwrap_err().to_string().contains(why), "{text}");
        }
    }
}
