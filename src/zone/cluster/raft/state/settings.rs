//! The settings that all members of a zone follow: its mode, and the meaning of its user and group ids.
//!
//! Each is a `sys` record that holds the value's name, and is absent for the default. Every build can apply such a
//! record, so replicas never diverge.

use std::fmt;

use nexus_kernel::model::{self, keys};
use nexus_kernel::{MetaRead, Result, Table};
use serde::{Deserialize, Serialize};

use crate::cluster::store::records::{SETTING, Setting};

/// The `sys` key of the [`ZoneMode`].
pub(crate) const MODE_KEY: &str = "zone/mode";
/// The `sys` key of the [`ZoneIds`].
pub(crate) const IDS_KEY: &str = "zone/ids";

/// When a change to a zone returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ZoneMode {
    /// Once a quorum has it.
    #[default]
    Strong,
    /// At once, if the member holds a write delegation.
    Fast,
    /// As in `Fast`. Without a quorum, a member goes on in a local branch, which it merges later.
    Eventual,
}

impl ZoneMode {
    /// All modes.
    const ALL: &[ZoneMode] = &[ZoneMode::Strong, ZoneMode::Fast, ZoneMode::Eventual];

    /// The mode's name, as it is typed and stored.
    pub fn name(self) -> &'static str {
        match self {
            ZoneMode::Strong => "strong",
            ZoneMode::Fast => "fast",
            ZoneMode::Eventual => "eventual",
        }
    }

    /// The mode with this name.
    pub fn named(name: &str) -> Option<ZoneMode> {
        ZoneMode::ALL.iter().copied().find(|mode| mode.name() == name)
    }

    /// Whether every member takes write delegations.
    pub(crate) fn delegates(self) -> bool {
        match self {
            ZoneMode::Strong => false,
            ZoneMode::Fast | ZoneMode::Eventual => true,
        }
    }
}

impl fmt::Display for ZoneMode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// What the user and group ids of a zone mean on each member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ZoneIds {
    /// The same numbers on every member.
    #[default]
    Numeric,
    /// The user who runs a member owns all files there.
    Own,
    /// The same user and group names on every member.
    Names,
}

impl ZoneIds {
    /// All mappings.
    const ALL: &[ZoneIds] = &[ZoneIds::Own, ZoneIds::Names, ZoneIds::Numeric];

    /// The mapping's name, as it is typed and stored.
    pub fn name(self) -> &'static str {
        match self {
            ZoneIds::Numeric => "numeric",
            ZoneIds::Own => "own",
            ZoneIds::Names => "names",
        }
    }

    /// The mapping with this name.
    pub fn named(name: &str) -> Option<ZoneIds> {
        ZoneIds::ALL.iter().copied().find(|ids| ids.name() == name)
    }
}

impl fmt::Display for ZoneIds {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// The settings of a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ZoneSettings {
    /// When a change returns.
    pub mode: ZoneMode,
    /// What user and group ids mean.
    pub ids: ZoneIds,
    /// The writer id in the ids of the zone's objects, if it has a store.
    pub(crate) store_writer: Option<u32>,
}

impl ZoneSettings {
    /// Reads the settings from a zone's state.
    pub fn read(state: &dyn MetaRead) -> Result<ZoneSettings> {
        let get = |key| state.get(Table::Sys, &keys::sys(key));
        let named = ZoneSettings::decode(get(MODE_KEY)?.as_deref(), get(IDS_KEY)?.as_deref());
        let store = get(SETTING.key)?.and_then(|bytes| model::decode::<Setting>(SETTING.key, &bytes).ok());
        Ok(ZoneSettings { store_writer: store.map(|store| store.writer), ..named })
    }

    /// Whether a key of the `sys` table holds a setting, or the name of a stored id.
    pub fn is_stored_at(key: &[u8]) -> bool {
        key == MODE_KEY.as_bytes() || key == IDS_KEY.as_bytes() || key.starts_with(b"ids/")
    }

    /// An unknown value counts as the most cautious one, instead of stopping the replica.
    fn decode(mode: Option<&[u8]>, ids: Option<&[u8]>) -> ZoneSettings {
        let mode = mode.and_then(|name| ZoneMode::named(&String::from_utf8_lossy(name)));
        let ids = ids.map(|name| ZoneIds::named(&String::from_utf8_lossy(name)).unwrap_or(ZoneIds::Own));
        ZoneSettings { mode: mode.unwrap_or_default(), ids: ids.unwrap_or_default(), store_writer: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zone_without_settings_is_strong_and_numeric() {
        assert_eq!(
            ZoneSettings::decode(None, None),
            ZoneSettings { mode: ZoneMode::Strong, ids: ZoneIds::Numeric, store_writer: None }
        );
    }

    #[test]
    fn unknown_values_neither_delegate_nor_trust_stored_ids() {
        let settings = ZoneSettings::decode(Some(b"later"), Some(b"\xff"));
        assert_eq!(settings, ZoneSettings { mode: ZoneMode::Strong, ids: ZoneIds::Own, store_writer: None });
    }
}
