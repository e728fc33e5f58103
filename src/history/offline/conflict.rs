//! [`ConflictRecord`]: a zone's record of a conflict, which all members see until it is resolved.

use std::ops::ControlFlow;

use nexus_kernel::model::{self, keys};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::{Ino, Result, Table, Timestamp, Zone};
use serde::{Deserialize, Serialize};

use crate::ConflictKind;

/// The start of the `sys` keys of the records.
pub(super) const PREFIX: &str = "conflict/";

/// A conflict that the merge of a member's offline changes has met.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConflictRecord {
    pub dir: Ino,
    pub name: Vec<u8>,
    /// The name of the member's version in the same directory, if there are two.
    pub copy: Option<Vec<u8>>,
    pub kind: ConflictKind,
    pub member: u64,
    pub member_name: String,
    pub time: Timestamp,
}

impl ConflictRecord {
    /// Returns a zone's records, with their keys.
    pub fn all(zone: &dyn Zone) -> Result<Vec<(String, ConflictRecord)>> {
        let mut end = keys::sys(PREFIX);
        let mut found = Vec::new();
        end.push(u8::MAX);
        pages_between(zone, Table::Sys, PREFIX.into(), &end, &mut |key, value| {
            found.push((String::from_utf8_lossy(key).into_owned(), model::decode("conflict", value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }
}
