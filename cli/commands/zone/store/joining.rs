//! Decides how a node that has joined a zone reaches the zone's store.

use std::path::Path;

use clap::Args;
use nexus::config::{StoreUrl, input};
use nexus::zones::ZoneStoreStatus;
use nexus_control::{StoreAccess, ZoneRequest};
use nexus_errors::{CodedError, CodedResult, error};
use serde_json::json;

use super::flags::{AccessFlags, HEADING};
use super::show::{address, stores_of};
use crate::commands::zone::common::{Outcome, Target};
use crate::output::warn;
use crate::progress::Progress;

/// The store options of `join`.
#[derive(Args, Debug, Clone, Default, PartialEq)]
pub(crate) struct JoinStoreFlags {
    /// Approve the zone's store, which must have this URL
    #[arg(long, value_name = "URL", value_parser = input::store_url, help_heading = HEADING)]
    store: Option<StoreUrl>,
    #[command(flatten)]
    access: AccessFlags,
    /// Do not contact the zone's store: read and write through the other members
    #[arg(long, conflicts_with_all = ["store", "AccessFlags"], help_heading = HEADING)]
    no_store: bool,
}

impl JoinStoreFlags {
    /// Whether any flag is given.
    pub(crate) fn are_given(&self) -> bool {
        *self != JoinStoreFlags::default()
    }

    /// Applies the flags to the zone that was joined at `directory`, and adds its store to the outcome of the join.
    pub(crate) fn apply(&self, directory: &Path, joined: Outcome) -> CodedResult<Outcome> {
        match Progress::during("checking the zone's store", || self.set_access(directory)) {
            Ok(None) => Ok(joined),
            Ok(Some(Access { store, refusal })) => {
                if let Some(refusal) = refusal {
                    warn(&format!("this member reads and writes through the others: {refusal}"));
                }
                let way = if store.direct {
                    "directly"
                } else {
                    "through other members, until `nexus-fuse zone store --approve`"
                };
                let line = format!("{}; it uses the store {} {way}", joined.line, address(&store));
                Ok(Outcome { line, ..joined }.with("store", json!(store)))
            }
            Err(error) if self.are_given() => {
                Err(error.context(format!("this node has joined, and {}, but the store options failed", joined.line)))
            }
            Err(error) => {
                warn(&format!("cannot tell whether the zone has a store ({error}): see `nexus-fuse zone store`"));
                Ok(joined)
            }
        }
    }

    /// Returns `None` if the zone has no store.
    fn set_access(&self, directory: &Path) -> CodedResult<Option<Access>> {
        let target = Target::at(directory, None)?;
        let access = self.access.to_access(self.store.as_ref())?;
        let is_explicit = access != StoreAccess::default();
        let Some(before) = stores_of(&target.volume)?.remove(&target.zone.id) else {
            if is_explicit {
                return Err(error!(InvalidState, "the zone has no store").hint("`nexus-fuse zone store` sets one"));
            }
            return Ok(None);
        };
        let mut refusal = None;
        if self.no_store {
            target.send(|name| ZoneRequest::RevokeStore { name })?;
        } else if is_explicit {
            target.send(|name| ZoneRequest::ApproveStore { name, access })?;
        } else if !before.direct {
            refusal = target.send(|name| ZoneRequest::ApproveStore { name, access }).err();
        }
        Ok(stores_of(&target.volume)?.remove(&target.zone.id).map(|store| Access { store, refusal }))
    }
}

/// How a new member reaches its zone's store.
struct Access {
    store: ZoneStoreStatus,
    /// Why a join without flags could not approve it.
    refusal: Option<CodedError>,
}
