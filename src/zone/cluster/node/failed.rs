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

/// Why a zone could not be opened.
#[derive(Debug)]
pub(crate) enum OpenError {
    /// Another member knows a later state of this one: the data directory is a copy, or was rolled back.
    Outdated(Error),
    /// This node's key or certificate cannot be used.
    Identity(Error),
    Other(Error),
}

impl OpenError {
    fn describe(&self) -> String {
        let (error, advice) = match self {
            OpenError::Outdated(error) => (
                error,
                "use a new data directory and join with an invitation; if the original member is permanently gone, \
                 remove it first (`nexus-fuse zone remove-member`)",
            ),
            OpenError::Identity(error) => (
                error,
                "correct this machine's clock, or restore the zone's files in the data directory, then mount again",
            ),
            OpenError::Other(error @ Error::NoSpace) => {
                (error, "free some space on the disk of the data directory, then mount again")
            }
            OpenError::Other(error) => (error, "restore the files in the data directory, then mount again"),
        };
        format!("{error}: {advice}")
    }
}

impl From<Error> for OpenError {
    fn from(error: Error) -> OpenError {
        OpenError::Other(error)
    }
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Error {
        let (OpenError::Outdated(error) | OpenError::Identity(error) | OpenError::Other(error)) = error;
        error
    }
}

impl FailedZone {
    /// Describes the zone at `index`, which failed to open with `error`.
    pub(crate) fn new(zone_dirs: &ZoneDirs, index: ZoneIndex, error: &OpenError) -> FailedZone {
        let (id, name) = zone_dirs.hints(index);
        FailedZone { index: Some(index), id, name, why: error.describe() }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_follows_the_cause_and_not_the_wording() {
        let error = || Error::Corrupt("/srv/copied/certificates/zones/1/zone is missing".into());
        assert!(OpenError::Outdated(error()).describe().contains("join with an invitation"));
        assert!(OpenError::Identity(error()).describe().contains("correct this machine's clock"));
        assert!(OpenError::from(error()).describe().contains("restore the files in the data directory"));
        assert!(OpenError::from(Error::NoSpace).describe().contains("free some space"));
    }
}
