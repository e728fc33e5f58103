//! Describes a zone that failed to open.

use nexus_kernel::{Error, ZoneIndex};

use super::zone_dirs::ZoneDirs;
use crate::cluster::pki::ZoneId;

/// A zone that failed to open. The rest of the node keeps running without it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedZone {
    /// The zone's index on this node. `None` if the zones could not be listed at all.
    pub index: Option<ZoneIndex>,
    /// The zone's id, if it could be read.
    pub id: Option<ZoneId>,
    /// The zone's name, if it could be read.
    pub name: Option<String>,
    /// The cause of the failure, and what the user can do about it.
    pub why: String,
}

impl FailedZone {
    /// Describes the zone at `index`, which failed to open with `error`.
    pub(crate) fn new(zone_dirs: &ZoneDirs, index: ZoneIndex, error: &Error) -> FailedZone {
        let (id, name) = zone_dirs.hints(index);
        let text = error.to_string();
        let advice = if *error == Error::NoSpace {
            "free some space on the disk of the data directory, then mount again"
        } else if text.contains("copied") {
            "use a new data directory and join with an invitation; if the original member is permanently gone, \
             remove it first (`nexus-fuse zone remove-member`)"
        } else if text.contains("certificate") || text.contains("private key") {
            "correct this machine's clock, or restore the zone's files in the data directory, then mount \
             again"
        } else {
            "restore the files in the data directory, then mount again"
        };
        FailedZone { index: Some(index), id, name, why: format!("{text}: {advice}") }
    }

    /// Stands for all zones when the `zones` directory cannot be read.
    pub(crate) fn unlisted(error: &Error) -> FailedZone {
        let why = format!("cannot list this node's zones: {error}: repair the data directory, then mount again");
        FailedZone { index: None, id: None, name: None, why }
    }

    /// Returns the zone's name for messages, falling back to its id or index.
    pub fn title(&self) -> String {
        match (&self.name, self.id, self.index) {
            (Some(name), _, _) => name.clone(),
            (None, Some(id), _) => id.to_string(),
            (None, None, Some(index)) => format!("number {index}"),
            (None, None, None) => "(all)".to_owned(),
        }
    }
}
