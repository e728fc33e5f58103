//! [`InnerZones`]: tells the user which zones a snapshot, schedule or branch of a directory above them leaves out.
//!
//! The warnings follow a command that has done its work, so a daemon that does not list its zones causes no error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nexus_client::find::Volume;
use nexus_control::{DirectoryStatus, PathArgument, ScheduleStatus, SnapshotStatus, calls};
use nexus_kernel::util::text::printable;

use crate::output::{shell_word, warn};

/// The zones that are mounted below some directories, by their mount points.
#[derive(Default)]
pub(crate) struct InnerZones(BTreeMap<PathBuf, InnerZone>);

struct InnerZone {
    name: String,
    /// The directory that it was found below.
    top: PathBuf,
    /// Whether this node can use its files.
    is_open: bool,
}

impl InnerZones {
    /// Finds the zones below `dirs`, at any depth.
    pub(crate) fn below<'a>(volume: &Volume, dirs: impl IntoIterator<Item = &'a DirectoryStatus>) -> InnerZones {
        let live = dirs.into_iter().filter(|dir| dir.in_branch.is_none() && !dir.directory_deleted);
        let tops: Vec<&Path> = live.map(|dir| dir.directory.0.as_path()).collect();
        let mut found = InnerZones::default();
        if tops.is_empty() {
            return found;
        }
        let Ok(listed) = volume.call(calls::list_zones()) else { return found };
        let mut add = |name: &str, places: &[PathBuf], is_open: bool| {
            for place in places {
                if let Some(top) = tops.iter().find(|top| place != *top && place.starts_with(top)) {
                    found.0.insert(place.clone(), InnerZone { name: name.to_owned(), top: top.to_path_buf(), is_open });
                }
            }
        };
        for zone in &listed.zones {
            add(&zone.name, &zone.places, !zone.witness);
        }
        for zone in &listed.closed {
            add(&zone.name, &zone.places, false);
        }
        for zone in &listed.elsewhere {
            add(&zone.name, std::slice::from_ref(&zone.path), false);
        }
        found
    }

    /// Keeps the zones that are in one of `paths`, or contain one. No paths stand for everything.
    pub(crate) fn near(mut self, paths: &[PathArgument]) -> InnerZones {
        if paths.is_empty() {
            return self;
        }
        self.0.retain(|place, zone| {
            paths.iter().any(|path| {
                let inside = path.absolute.as_ref().map(|path| &path.0).filter(|path| path.starts_with(&zone.top));
                let path = inside.cloned().unwrap_or_else(|| zone.top.join(&path.typed.0));
                path.starts_with(place) || place.starts_with(&path)
            })
        });
        self
    }

    /// Returns whether one of the zones is mounted at `path`.
    pub(crate) fn has(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    pub(crate) fn warn_not_in_snapshot(&self) {
        self.warn("is not in the snapshot", |path| format!("take its own with `nexus-fuse snapshot create {path}`"));
    }

    /// Warns about the zones that have none of `snapshots` themselves.
    pub(crate) fn warn_without_snapshots(mut self, snapshots: &[SnapshotStatus]) {
        self.0.retain(|place, _| snapshots.iter().all(|snapshot| snapshot.of.directory.0 != *place));
        self.warn("is not in the snapshots of the directories above it", |path| {
            format!("take its own with `nexus-fuse snapshot create {path}`")
        });
    }

    pub(crate) fn warn_not_restored(&self) {
        self.warn("is not in the snapshot, so its files are not restored", |path| {
            format!("`nexus-fuse snapshot ls {path}` lists its own snapshots")
        });
    }

    pub(crate) fn warn_not_compared(&self) {
        self.warn("is not compared", |path| format!("`nexus-fuse snapshot ls {path}` lists its own snapshots"));
    }

    pub(crate) fn warn_not_in_branch(&self) {
        self.warn("is empty in the branch", |path| {
            format!(
                "`nexus-fuse run --branch` and remote clients show it read-only, and `nexus-fuse branch create {path} \
                 NAME` makes a branch of it"
            )
        });
    }

    /// Says of each zone what is the matter, and what to do. `advice` gets its path as a shell word.
    fn warn(&self, matter: &str, advice: impl Fn(&str) -> String) {
        for (place, zone) in &self.0 {
            let advice = match zone.is_open {
                true => advice(&shell_word(place)),
                false => "this node does not have its files, so use one of its members".to_owned(),
            };
            warn(&format!("zone {} at {} {matter}: {advice}", printable(&zone.name), printable(place)));
        }
    }
}

/// Warns about the zones below these schedules that have none of their own.
pub(crate) fn warn_of_unscheduled(volume: &Volume, schedules: &[ScheduleStatus]) {
    warn_unscheduled(InnerZones::below(volume, schedules.iter().map(|schedule| &schedule.of)), schedules);
}

/// Warns if the zone that has just been mounted at `path` is below a schedule, which does not cover it.
pub(crate) fn warn_of_schedules_above(volume: &Volume, path: &Path) {
    let schedules = volume.call(calls::known_schedules()).unwrap_or_default();
    let mut zones = InnerZones::below(volume, schedules.iter().map(|schedule| &schedule.of));
    zones.0.retain(|place, _| place == path);
    warn_unscheduled(zones, &schedules);
}

fn warn_unscheduled(mut zones: InnerZones, schedules: &[ScheduleStatus]) {
    zones.0.retain(|place, _| schedules.iter().all(|schedule| schedule.of.directory.0 != *place));
    zones.warn("is not in the automatic snapshots of the directories above it", |path| {
        format!("schedule its own with `nexus-fuse snapshot auto {path} --every DURATION --keep DURATION`")
    });
}
