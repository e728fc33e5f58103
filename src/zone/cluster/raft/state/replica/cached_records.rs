//! [`CachedRecords`]: the values from the `sys` table that every command needs, kept in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::model::keys;
use nexus_kernel::{Command, Result, Table, machine};
use parking_lot::RwLock;

use crate::cluster::raft::log::entry::Membership;
use crate::cluster::raft::state::settings::{IDS_KEY, MODE_KEY, ZoneSettings};
use crate::cluster::raft::state::versions::{Announcements, VERSION_PREFIX};
use crate::cluster::store::records::SETTING;
use crate::replica::State;

/// The pause flag, the announcements and the settings. Only the holder of the apply lock changes them.
pub(super) struct CachedRecords {
    /// Whether the state has a pause marker at [`machine::PAUSED_KEY`].
    is_paused: AtomicBool,
    announcements: RwLock<Arc<Announcements>>,
    /// Whether the entry being applied announces a member's command version.
    is_version_announced: AtomicBool,
    settings: RwLock<ZoneSettings>,
}

impl CachedRecords {
    pub(super) fn read(state: &State, membership: &Membership) -> Result<CachedRecords> {
        Ok(CachedRecords {
            is_paused: AtomicBool::new(pause_mark(state)?.is_some()),
            announcements: RwLock::new(Arc::new(Announcements::read(state, membership)?)),
            is_version_announced: AtomicBool::new(false),
            settings: RwLock::new(read_settings(state)?),
        })
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    pub(super) fn announcements(&self) -> Arc<Announcements> {
        self.announcements.read().clone()
    }

    pub(super) fn settings(&self) -> ZoneSettings {
        *self.settings.read()
    }

    /// Reads again what `command`, which `state` includes, may have changed. The command version stays the same
    /// throughout an entry, so an announcement is only noted for [`CachedRecords::take_announcement`].
    pub(super) fn note_command(&self, command: &Command, state: &State) -> Result<()> {
        if let Command::SetSys { key, .. } | Command::CompareSys { key, .. } = command
            && [MODE_KEY, IDS_KEY, SETTING.key].contains(&key.as_str())
        {
            self.reload_settings(state)?;
        }
        if matches!(command, Command::Pause { .. } | Command::MountFilled { .. }) {
            self.reload_pause(state)?;
        }
        if matches!(command, Command::SetSys { key, .. } if key.starts_with(VERSION_PREFIX)) {
            self.is_version_announced.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether a member has announced its command version since the last call.
    pub(super) fn take_announcement(&self) -> bool {
        self.is_version_announced.swap(false, Ordering::AcqRel)
    }

    pub(super) fn reload_settings(&self, state: &State) -> Result<()> {
        *self.settings.write() = read_settings(state)?;
        Ok(())
    }

    pub(super) fn reload_pause(&self, state: &State) -> Result<()> {
        self.is_paused.store(pause_mark(state)?.is_some(), Ordering::Release);
        Ok(())
    }

    pub(super) fn reload_command_version(&self, state: &State, membership: &Membership) -> Result<()> {
        *self.announcements.write() = Arc::new(Announcements::read(state, membership)?);
        Ok(())
    }
}

fn read_settings(state: &State) -> Result<ZoneSettings> {
    let mut settings = ZoneSettings::default();
    state.read(&mut |state| ZoneSettings::read(state).map(|read| settings = read))?;
    Ok(settings)
}

pub(super) fn pause_mark(state: &State) -> Result<Option<bytes::Bytes>> {
    state.fetch(Table::Sys, &keys::sys(machine::PAUSED_KEY))
}
