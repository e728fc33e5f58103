//! Prints which rules and credentials a command has ended or brought back, and why access may remain (I33).

use nexus_client::find::Volume;
use nexus_control::calls;
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_services::api::{ItemState, Request, Review, ReviewQuery};
use serde::de::DeserializeOwned;

use crate::output::warn;

/// Sends a query.
pub(crate) fn ask<T: DeserializeOwned>(volume: &Volume, query: ReviewQuery) -> CodedResult<T> {
    serde_json::from_str(&volume.call(calls::review(Box::new(query)))?).or_code(ErrorCode::Protocol)
}

/// The states of the rules before a change.
pub(crate) struct Before<'a> {
    volume: &'a Volume,
    /// If they could not be read, the change will most likely fail too, and say why.
    rules: CodedResult<Review>,
}

impl Before<'_> {
    pub(crate) fn note(volume: &Volume) -> Before<'_> {
        Before { volume, rules: ask(volume, ReviewQuery::Rules) }
    }

    /// Prints what has changed since.
    pub(crate) fn report(self) {
        match self.differences() {
            Ok(notices) => notices.iter().for_each(|notice| warn(notice)),
            Err(error) => warn(&format!("cannot tell which rules this has turned on or off: {error}")),
        }
    }

    fn differences(self) -> CodedResult<Vec<String>> {
        let before = self.rules?;
        let now: Review = ask(self.volume, ReviewQuery::Rules)?;
        let mut notices = Vec::new();
        for item in now.items.iter().filter(|item| !before.items.contains(item)) {
            if item.state != ItemState::InForce {
                notices.push(item.message.clone());
            } else if before.items.iter().any(|old| old.kind == item.kind && old.name == item.name) {
                notices.push(format!("{} {} is in force again", item.kind, item.name));
            }
        }
        if now.revision != before.revision {
            let query = ReviewQuery::RestoredGrants { after_revision: before.revision };
            notices.extend(ask::<Vec<String>>(self.volume, query)?);
        }
        Ok(notices)
    }
}

/// Sends a request that changes rights. Calls `on_success`, and then prints all else that the request has done.
pub(crate) fn send<T>(volume: &Volume, request: Request, on_success: impl FnOnce() -> T) -> CodedResult<T> {
    use Request::*;
    let change = Box::new(request.clone());
    let before = Before::note(volume);
    let mut notices = Ok(Vec::<String>::new());
    // Afterwards the records are gone.
    if matches!(request, RemoveUser { .. } | RemoveAgent { .. } | RemoveProvider { .. } | RevokeToken { .. }) {
        notices = ask(volume, ReviewQuery::Consequences { change: change.clone() });
    }
    let may_leave_access = matches!(request, RemoveMembers { .. } | RemoveGroup { .. } | Revoke { .. });
    volume.send(request)?;
    let result = on_success();
    if may_leave_access {
        notices = ask(volume, ReviewQuery::RemainingAccess { change });
    }
    match notices {
        Ok(notices) => notices.iter().for_each(|notice| warn(notice)),
        Err(error) => warn(&format!("cannot tell what else this has ended, or what access remains: {error}")),
    }
    before.report();
    Ok(result)
}
