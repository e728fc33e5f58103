//! What the commands of the services share: finding their volume, sending requests, and common arguments.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::config::input;
use nexus_control::calls::Call;
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::ports::clock::Timestamp;
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::logger::rfc3339;
use nexus_services::api::{RawPath, Request, Verdict};

use crate::exit::CommandResult;
use crate::find::{self, Volume, private};
use crate::output::{Format, check_status, print_line};
use crate::{lookup, rooted};

/// The `--mount` flag of a command and its subcommands.
#[derive(Args, Debug, Clone)]
pub struct MountFlag {
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME", global = true)]
    mount: Option<PathBuf>,
}

impl MountFlag {
    /// Finds the volume of a command without paths.
    pub fn volume(&self) -> CodedResult<Volume> {
        self.volume_of([])
    }

    /// Finds the volume of a command with paths.
    pub fn volume_of<'a>(&self, paths: impl IntoIterator<Item = &'a RawPath>) -> CodedResult<Volume> {
        lookup::by_paths(self.mount.as_deref(), paths.into_iter().map(|path| path.0.as_path()))
    }

    /// Resolves a path that must be on a Nexus mount or a server, and finds its volume.
    pub fn locate(&self, typed: &Path) -> CodedResult<(Volume, RawPath)> {
        let path = absolute(typed)?;
        if rooted::locate(typed).is_none() && private::around(&path.0).or_else(|| find::around(&path.0)).is_none() {
            return Err(find::not_on_a_mount(&path.0, typed));
        }
        Ok((self.volume_of([&path])?, path))
    }
}

/// The flags that make a relation conditional.
#[derive(Args, Debug, Clone)]
pub struct ConditionArgs {
    /// Apply only while this condition of the model holds
    #[arg(long, value_name = "NAME")]
    condition: Option<String>,
    /// The condition's parameters, as a JSON object
    #[arg(long, value_name = "JSON", requires = "condition", value_parser = json_object)]
    context: Option<String>,
}

impl ConditionArgs {
    /// The condition's name and parameters.
    pub fn get(&self) -> Option<(String, String)> {
        Some((self.condition.clone()?, self.context.clone().unwrap_or_else(|| "{}".to_owned())))
    }
}

/// Sends a request that returns nothing, and prints `done` once it has succeeded.
pub fn change(volume: &Volume, request: Request, done: &str) -> CommandResult {
    volume.send(request)?;
    print_line(done)
}

/// Sends a check, and prints its verdict with the reasons. The exit status is 1 if it is denied.
pub fn check(volume: &Volume, call: Call<Verdict>, format: Format) -> CommandResult {
    let verdict = volume.call(call)?;
    let mut lines = vec![if verdict.allowed { "allowed" } else { "denied" }.to_owned()];
    lines.extend(verdict.reasons.iter().map(|reason| format!("  {reason}")));
    format.print(&lines, &verdict).map(|_| check_status(verdict.allowed))
}

/// Makes a path absolute, and follows its symbolic links as far as it exists on this machine.
pub fn absolute(typed: &Path) -> CodedResult<RawPath> {
    if let Some((_, path)) = rooted::locate(typed) {
        return Ok(RawPath(path));
    }
    let path = typed.canonicalize().ok().or_else(|| find::resolve_parents(typed));
    path.map(RawPath)
        .ok_or_else(|| error!(NotFound, "cannot resolve {}", printable(typed)).hint("give an absolute path"))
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

/// Checks that `text` is a JSON object.
pub fn json_object(text: &str) -> CodedResult<String> {
    let object = serde_json::from_str::<serde_json::Map<_, _>>(text);
    object.map(|_| text.to_owned()).or_code(ErrorCode::InvalidInput).context("expected a JSON object")
}

/// A time in seconds since 1970, as RFC 3339.
pub fn time(sec: i64) -> String {
    rfc3339(Timestamp { sec, nsec: 0 }).replace(".000Z", "Z")
}

/// A table cell that may be empty.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Parses a duration in whole seconds, which must have a unit.
pub fn seconds(text: &str) -> CodedResult<u64> {
    input::duration_with_unit(text).and_then(|time| input::whole_seconds(text, time)).or_code(ErrorCode::InvalidInput)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_lose_their_symbolic_links_and_need_not_exist() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir(dir.join("real")).unwrap();
        std::os::unix::fs::symlink("real", dir.join("link")).unwrap();
        for (typed, resolved) in [("link", "real"), ("link/gone/file", "real/gone/file"), ("link/../x", "x")] {
            assert_eq!(absolute(&dir.join(typed)), Ok(RawPath(dir.join(resolved))), "{typed}");
        }
    }

    #[test]
    fn a_lifetime_is_whole_seconds_with_a_unit() {
        assert_eq!(ttl("2h"), Ok(7200));
        for (text, why) in [("30", "no unit"), ("0s", "at least"), ("1.5s", "whole seconds")] {
            assert!(ttl(text).unwrap_err().to_string().contains(why), "{text}");
        }
    }

    #[test]
    fn a_context_is_a_json_object() {
        assert!(json_object(r#"{"a": 1}"#).is_ok());
        assert!(json_object("[1]").is_err());
        assert!(json_object("{a}").unwrap_err().to_string().contains("column 2"));
    }
}
