//! [`Finding`]: the result of one check.

use serde::Serialize;

/// How much a finding matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Level {
    Ok,
    /// Something optional is missing, or was not checked.
    Note,
    /// A feature is unavailable, or data is at risk.
    Warning,
    /// Files cannot be mounted, read or written as they should.
    Error,
}

/// The result of one check.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    pub check: &'static str,
    pub level: Level,
    /// The volume or mount that it concerns, or `None` for the machine.
    pub volume: Option<String>,
    /// The kind of the health condition that it comes from.
    pub condition: Option<&'static str>,
    pub message: String,
    /// `None` only if the check has passed.
    pub fix: Option<String>,
}

impl Finding {
    pub(super) fn ok(check: &'static str, message: impl Into<String>) -> Finding {
        Finding { check, level: Level::Ok, volume: None, condition: None, message: message.into(), fix: None }
    }

    pub(super) fn new(
        level: Level,
        check: &'static str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding { level, fix: Some(fix.into()), ..Finding::ok(check, message) }
    }

    pub(super) fn of(self, volume: &str) -> Finding {
        Finding { volume: Some(volume.to_owned()), ..self }
    }
}
