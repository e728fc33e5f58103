//! Answers the requests about the audit log, with the events that the caller may see.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use nexus_kernel::util::cold::ColdCollect;

use super::read::Selection;
use super::{AuditLog, EventLog, FOLD_READS, chain, members};
use crate::agents::{store, tenures};
use crate::api::{EventPage, LogFilter, MemberQuery, Request, Response};
use crate::auth::users;
use crate::db::to_json;
use crate::error::Result;
use crate::parts::{Call, Dispatch, Route};
use crate::principal::Principal;
use crate::tree::FileKey;

impl Dispatch for AuditLog {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let route = match request {
            Request::ReadLog { filter, after, wait_ms } => Route::query(move || {
                read_for(self, call, filter, *after, u64::MAX, Duration::from_millis(*wait_ms)).map(Response::Events)
            }),
            Request::LogEnd => {
                Route::query(|| Ok(Response::Events(EventPage { next: self.end()?, ..EventPage::default() })))
            }
            Request::FoldReads { window_sec } => Route::new(window_sec.is_some(), move || {
                if let Some(sec) = *window_sec {
                    call.parts.revision.change(|sql| sql.set_counter(FOLD_READS, sec))?;
                }
                Ok(Response::FoldReads(self.db.read()?.counter(FOLD_READS)?.unwrap_or(0)))
            }),
            Request::VerifyLog => {
                Route::query(|| self.copy().and_then(|()| chain::verify(&self.db)).map(Response::Verified))
            }
            Request::ConfigureLog { retention_sec, spool_events } => {
                let is_change = retention_sec.or(*spool_events).is_some();
                Route::new(is_change, || self.configure(*retention_sec, *spool_events).map(Response::LogSettings))
            }
            Request::ZoneMembers { query } if let MemberQuery::Events { events, filter, after } = &**query => {
                Route::query(move || {
                    let mut found = members::of(&mut self.db.read()?, events)?;
                    if !found.is_empty() && !call.caller.is_admin() {
                        let page = read_for(self, call, filter, *after, u64::MAX, Duration::ZERO)?;
                        let visible: BTreeSet<u64> = page.events.iter().map(|event| event.seq).cold_collect();
                        found.retain(|seq, _| visible.contains(seq));
                    }
                    to_json(&BTreeMap::from_iter(found.into_iter().map(|(seq, one)| (seq, one.member))))
                        .map(Response::Text)
                })
            }
            _ => return None,
        };
        Some(route.needs(AuditLog::NAME))
    }
}

/// Returns the next events that the caller may see, up to `last_event`.
pub(crate) fn read_for(
    log: &AuditLog,
    call: Call<'_>,
    filter: &LogFilter,
    after: Option<u64>,
    last_event: u64,
    wait: Duration,
) -> Result<EventPage> {
    let principal = filter.principal.as_deref().map(Principal::parse).transpose()?;
    // A misspelt name must not look like a clean record. A subscriber may be waiting for a new one.
    if let Some(principal) = principal.as_ref().filter(|_| after.is_none() && wait.is_zero())
        && !log.mentions(principal)?
        && (!filter.related || tenures::below(&mut log.db.read()?, principal)?.is_empty())
    {
        match principal {
            Principal::User(name) => drop(users::require(&mut log.db.read()?, name)?),
            Principal::Agent(name) => drop(store::require(&mut log.db.read()?, name)?),
            Principal::Owner => {}
        }
    }
    let agents = match &principal {
        Some(principal) if filter.related => tenures::below(&mut log.db.read()?, principal)?,
        _ => Vec::new(),
    };
    let principals = match principal {
        Some(agent @ Principal::Agent(_)) => store::family(&mut log.db.read()?, &agent)?,
        other => Vec::from_iter(other),
    };
    let view = (!call.caller.is_admin()).then(|| call.viewpoint()).transpose()?;
    let shows = |key: &FileKey, path: &Path| view.as_ref().is_some_and(|view| view.could_read(key, path) == Ok(true));
    let selection = Selection {
        principals: principals.iter().map(Principal::to_string).collect(),
        agents,
        is_related_wanted: filter.related,
        ops: &filter.ops,
        since_sec: filter.since_sec,
        last_event,
        below: filter.path.as_ref().map(|path| call.mounts.to_volume(&path.0)).transpose()?,
        is_visible: view.is_some().then_some(&shows),
    };
    // A viewpoint does not follow revocations, so it must not outlive one for long.
    let wait = if view.is_some() { wait.min(Duration::from_millis(500)) } else { wait };
    log.read(&selection, after, wait, call.mounts)
}
