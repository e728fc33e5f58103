//! Warns of the settings that a volume's last daemon had and this one lacks.
//!
//! After a reboot a volume is usually mounted by name, without the flags that it had before.

use std::path::Path;

use nexus::Config;
use nexus::config::memory;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_server::Extras;

use crate::mounting::MountOptions;

/// The file in the data directory, with the name of one setting on each line.
const FILE: &str = "mount.settings";

/// A setting that is not saved with the volume.
struct Setting {
    name: &'static str,
    /// Whether this daemon has it, or has been told explicitly to do without.
    is_decided: bool,
    is_active: bool,
}

/// Records the settings of this daemon. Returns a warning if it lacks any that the last one had.
pub(super) fn compare(config: &Config, options: &MountOptions, extras: &Extras) -> Option<String> {
    let path = config.data.join(FILE);
    let earlier = std::fs::read_to_string(&path).unwrap_or_default();
    let mut text = String::new();
    let mut dropped = Vec::new();
    for Setting { name, is_decided, is_active } in settings(config, options, extras) {
        if is_active {
            text += &format!("{name}\n");
        } else if !is_decided && earlier.lines().any(|line| line == name) {
            dropped.push(name);
        }
    }
    if text != earlier {
        save(&path, &text);
    }
    let warning = format!("the last mount had {}, but this one does not", dropped.join(", "));
    (!dropped.is_empty()).then_some(warning)
}

/// A volume on a full disk must still mount.
fn save(path: &Path, text: &str) {
    if let Err(error) = AtomicFile::new(path).write(text.as_bytes(), SyncScope::Full) {
        tracing::warn!("cannot record the settings of this mount: {error}");
    }
}

fn settings(config: &Config, options: &MountOptions, extras: &Extras) -> Vec<Setting> {
    let given = |name, is_given| Setting { name, is_decided: is_given, is_active: is_given };
    let switch =
        |name, value: Option<bool>| Setting { name, is_decided: value.is_some(), is_active: value == Some(true) };
    vec![
        given("--serve", extras.server.is_some()),
        given("--shared-socket", extras.shared_socket.is_some()),
        given("--http", options.http.is_some()),
        given("--memory", config.memory != memory::DEFAULT_BYTES),
        switch("-o hard", options.hard),
        switch("-o sync", options.sync),
        switch("-o dirsync", options.dirsync),
        switch("-o noexec", options.noexec),
        switch("-o nosymfollow", options.nosymfollow),
        switch("-o verify", options.verify),
        given("-o writeback", options.writeback),
        given("-o readdir32", options.readdir32),
        given("-o backlog", options.backlog_bytes.is_some()),
        given("-o full", options.when_full.is_some()),
        given("-o scrub", options.scrub.is_some()),
        given("-o scrub_rate", options.scrub_bytes_per_s.is_some()),
        given("-o scrub_interval", options.scrub_interval.is_some()),
        given("-o consistency", options.consistency.is_some()),
        given("-o zone_timeout", options.zone_timeout.is_some()),
        given("-o zone_outage", options.zone_outage_fails.is_some()),
        given("-o zone_commit", options.zone_async.is_some() || options.zone_close.is_some()),
    ]
}
