//! What the commands of the services share: finding their volume, sending requests, and common arguments.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus_client::find::{self, Volume, private};
use nexus_client::lookup::{self, absolute};
use nexus_client::rooted;
use nexus_control::calls::{self, Call};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode};
use nexus_kernel::ports::clock::Timestamp;
use nexus_mount::daemon::logger::rfc3339;
pub(crate) use nexus_services::api::Occasion;
use nexus_services::api::{MemberQuery, RawPath, Request, Verdict};
use serde::de::DeserializeOwned;

use crate::exit::CommandResult;
use crate::output::{Format, check_status, print_line, warn};

/// The `--mount` flag of a command and its subcommands.
#[derive(Args, Debug, Clone)]
pub(crate) struct MountFlag {
    /// A mount point, data directory or volume name [default: the volume of the paths, else that of the current
    /// directory, else the only mount]
    #[arg(long, value_name = "VOLUME", global = true)]
    mount: Option<PathBuf>,
}

impl MountFlag {
    /// Finds the volume of a command without paths.
    pub(crate) fn volume(&self) -> CodedResult<Volume> {
        self.volume_of([])
    }

    /// Finds the volume of a command with paths.
    pub(crate) fn volume_of<'a>(&self, paths: impl IntoIterator<Item = &'a RawPath>) -> CodedResult<Volume> {
        lookup::by_paths(self.mount.as_deref(), paths.into_iter().map(|path| path.0.as_path()))
    }

    /// Finds the volume of a command about runs.
    pub(crate) fn volume_of_runs(&self, paths: &[RawPath]) -> CodedResult<Volume> {
        lookup::of_runs(self.mount.as_deref(), paths.iter().map(|path| path.0.as_path()))
    }

    /// Resolves a path that must be on a Nexus mount or a server, and finds its volume.
    pub(crate) fn locate(&self, typed: &Path) -> CodedResult<(Volume, RawPath)> {
        let path = absolute(typed)?;
        if rooted::locate(typed).is_none() && private::around(&path.0).or_else(|| find::around(&path.0)).is_none() {
            return Err(find::not_on_a_mount(&path.0, typed));
        }
        Ok((self.volume_of([&path])?, path))
    }
}

/// The flags that make a relation conditional.
#[derive(Args, Debug, Clone)]
pub(crate) struct ConditionArgs {
    /// Apply only while this condition of the model holds
    #[arg(long, value_name = "NAME")]
    condition: Option<String>,
    /// The condition's parameters, as a JSON object
    #[arg(long, value_name = "JSON", requires = "condition", value_parser = json_object)]
    context: Option<String>,
}

impl ConditionArgs {
    /// The condition's name and parameters.
    pub(crate) fn get(&self) -> Option<(String, String)> {
        Some((self.condition.clone()?, self.context.clone().unwrap_or_else(|| "{}".to_owned())))
    }
}

/// Sends a request that returns nothing. Once it has succeeded, prints `done` and what else it has ended or brought back.
pub(crate) fn change(volume: &Volume, request: Request, done: &str) -> CommandResult {
    // These change no rights.
    if matches!(request, Request::AddUser { .. } | Request::AddProvider { .. } | Request::Heartbeat { .. }) {
        volume.send(request)?;
        return print_line(done);
    }
    crate::review::send(volume, request, || print_line(done))?
}

/// Asks about the members of zones.
pub(crate) fn ask_about_members<T: DeserializeOwned>(volume: &Volume, query: &MemberQuery) -> CodedResult<T> {
    serde_json::from_str(&volume.call(calls::zone_members(Box::new(query.clone())))?).or_code(ErrorCode::Protocol)
}

/// Warns if users and grants do not reach the other members of the zone at `path`, where that matters.
pub(crate) fn warn_of_unshared_rights(volume: &Volume, occasion: Occasion, path: &Path) {
    match ask_about_members::<Vec<String>>(volume, &MemberQuery::Notices { occasion, path: RawPath(path.to_owned()) }) {
        Ok(notices) => notices.iter().for_each(|notice| warn(notice)),
        Err(error) => warn(&format!("cannot tell whether other members share this node's users and grants: {error}")),
    }
}

/// Warns if other grants may still give `user` access to `path`.
pub(crate) fn warn_of_other_grants(volume: &Volume, user: &str, path: RawPath) {
    match ask_about_members::<Vec<String>>(volume, &MemberQuery::OtherGrants { user: user.to_owned(), path }) {
        Ok(notices) => notices.iter().for_each(|notice| warn(notice)),
        Err(error) => warn(&format!("cannot tell whether other grants still give access: {error}")),
    }
}

/// Sends a check, and prints its verdict with the reasons. The exit status is 1 if it is denied.
pub(crate) fn check(volume: &Volume, call: Call<Verdict>, format: Format) -> CommandResult {
    let verdict = volume.call(call)?;
    let mut lines = vec![if verdict.allowed { "allowed" } else { "denied" }.to_owned()];
    lines.extend(verdict.reasons.iter().map(|reason| format!("  {reason}")));
    format.print(&lines, &verdict).map(|_| check_status(verdict.allowed))
}

/// Checks that `text` is a JSON object.
pub(crate) fn json_object(text: &str) -> CodedResult<String> {
    let object = serde_json::from_str::<serde_json::Map<_, _>>(text);
    object.map(|_| text.to_owned()).or_code(ErrorCode::InvalidInput).context("expected a JSON object")
}

/// A time in seconds since 1970, as RFC 3339.
pub(crate) fn time(sec: i64) -> String {
    rfc3339(Timestamp { sec, nsec: 0 }).replace(".000Z", "Z")
}

/// A table cell that may be empty.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_is_a_json_object() {
        assert!(json_object(r#"{"a": 1}"#).is_ok());
        assert!(json_object("[1]").is_err());
        assert!(json_object("{a}").unwrap_err().to_string().contains("column 2"));
    }
}
