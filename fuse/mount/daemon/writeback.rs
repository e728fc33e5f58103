//! Keeps everything else from changing the files of a mount with `-o writeback`.
//!
//! Linux ignores the sizes and times that the daemon reports for such a mount, and would write its dirty pages over any
//! other change. A new control request does not compile until it is declared here.

use nexus::Volume;
use nexus_control::{Request, SnapshotRequest, ZoneRequest};
use nexus_errors::CodedResult;
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_server::Extras;
use nexus_server::attachments::Attachments;
use nexus_services::api;
use nexus_services::api::search::SearchRequest;

use super::failure::Failure;
use super::mounts::HistoryCaches;
use crate::mounting::MountOptions;

/// The services that run commands in views and merge their changes.
const CHANGING_SERVICES: [&str; 2] = ["hooks", "scheduler"];
/// The first Linux that writes a file back at close(2) although FLUSH is not implemented.
const OLDEST_LINUX: (u32, u32) = (5, 8);

/// How a request relates to the writes that Linux has cached.
enum Relation {
    Independent,
    /// It must see them.
    Reads,
    /// It would bypass them.
    Conflicts(Operation),
}

/// Refuses the settings that exclude `writeback`, before anything is created.
pub(super) fn check_settings(options: &MountOptions, extras: &Extras) -> Result<(), Failure> {
    if !options.writeback {
        return Ok(());
    }
    let services = extras.composition.services.as_ref();
    let is_chosen = |name: &&str| services.is_some_and(|chosen| chosen.names().contains(name));
    let problem = if extras.server.is_some() {
        "a server's clients would change files too: leave out one of the two".to_owned()
    } else if options.supervised {
        "the guards of a supervised mount must see each write: leave out one of the two".to_owned()
    } else if let Some(name) = CHANGING_SERVICES.into_iter().find(is_chosen) {
        format!("the service {name} would change files too: choose other services or another distro")
    } else if is_too_old(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default()) {
        format!("it needs Linux {}.{} or later", OLDEST_LINUX.0, OLDEST_LINUX.1)
    } else {
        return Ok(());
    };
    Err(Failure::Writeback(problem))
}

/// Refuses `writeback` for a volume that has something else that changes files.
pub(super) fn check_volume(options: &MountOptions, volume: &Volume) -> Result<(), Failure> {
    if !options.writeback {
        return Ok(());
    }
    let zones = volume.zone_manager();
    let loaded = volume.services().list();
    let problem = if !zones.reports().is_empty() || !zones.failed().is_empty() {
        "the volume has zones: mount it without that option".to_owned()
    } else if Attachments::are_any_saved(volume) {
        "the volume has attached buckets: mount it without that option, and detach them".to_owned()
    } else if let Some(name) = CHANGING_SERVICES.into_iter().find(|name| loaded.iter().any(|one| one == name)) {
        format!(
            "the volume has the service {name}: mount it without that option, and run `nexus-fuse service unload {name}`"
        )
    } else {
        return Ok(());
    };
    Err(Failure::Writeback(problem))
}

/// Has Linux write back mapped pages before a request that stores or moves all content. If the volume is mounted with
/// `writeback`, does so before each request that reads files, and refuses one that conflicts with that option.
pub(super) fn admit(caches: &HistoryCaches, request: &Request) -> CodedResult<()> {
    let set = &caches.set;
    if !set.has_writeback_cache() {
        let needs_all_content = matches!(
            request,
            Request::Sync
                | Request::Flush { mark: None }
                | Request::FlushFiles { mark: None, .. }
                | Request::Zone { ask: ZoneRequest::Share(_) }
        );
        return if needs_all_content { Ok(caches.write_back_zones()?) } else { Ok(()) };
    }
    match relation(request) {
        Relation::Independent => Ok(()),
        Relation::Reads => Ok(set.write_back()?),
        Relation::Conflicts(operation) => combinations::check(operation, Situation::Writeback),
    }
}

/// Whether a request reads or changes files, so that it has to follow the writes that Linux has cached.
pub(crate) fn concerns_files(request: &Request) -> bool {
    !matches!(relation(request), Relation::Independent)
}

fn relation(request: &Request) -> Relation {
    use Relation::*;
    use Request::*;
    match request {
        Status | Trace | Top { .. } | PrivatePaths | Placement { .. } => Independent,
        FindDirectory { .. } | FindMount { .. } => Independent,
        Ui { .. } | UiListen { .. } | UiStop => Independent,
        Gc | Garbage | Scrub { .. } | Check { .. } | Warm { .. } | Evict { .. } => Independent,
        Backups { .. } => Independent,
        StoreAdd { .. } | StoreSet { .. } | StoreRemove { .. } | AttachmentSet { .. } | Detach { .. } => Independent,
        // Linux unmounts, or turns read-only, only after the last writer has closed its file.
        Remount { .. } | RemountAt { .. } | Suspend { .. } | Resume | Unmount => Independent,
        Restart { .. } => Independent,
        Flush { mark: Some(_) } | FlushFiles { mark: Some(_), .. } => Independent,
        Sync | Checkpoint | Flush { mark: None } | FlushFiles { mark: None, .. } => Reads,
        Place { .. } | Migrate { .. } | Residency { .. } => Reads,
        Attach { .. } | AttachKeepingMtime { .. } => Conflicts(Operation::Attach),
        Mount { .. } => Conflicts(Operation::Mount),
        MountView { .. } => Conflicts(Operation::View),
        Runs { ask: nexus_control::RunRequest::List | nexus_control::RunRequest::Find { .. } } => Reads,
        ServeRun { .. } | Runs { .. } => Conflicts(Operation::Run),
        Connect { .. } | MakeDirectory { .. } | Export { .. } | Import { .. } => Conflicts(Operation::Client),
        Zone {
            ask:
                ZoneRequest::List
                | ZoneRequest::Probe
                | ZoneRequest::Audit
                | ZoneRequest::Stores
                | ZoneRequest::Owner { .. },
        } => Independent,
        Zone { .. } => Conflicts(Operation::Share),
        Quota { .. } => Reads,
        Snapshots { ask } => snapshot_relation(ask),
        Services { ask } => service_relation(ask),
    }
}

fn snapshot_relation(request: &SnapshotRequest) -> Relation {
    use Relation::*;
    use SnapshotRequest::*;
    match request {
        List { .. } | ListNamed { .. } | Remove { .. } | Schedules { .. } | KnownSchedules => Independent,
        Branches | MountBranch { .. } | RemoveBranches { .. } | UnmountBranches { .. } => Independent,
        Create { .. }
        | SetSchedule { .. }
        | AddSchedule { .. }
        | CreateBranch { .. }
        | Diff { .. }
        | Merge { dry_run: true, .. } => Reads,
        Space | FindReferences { .. } | ExpireBranch { .. } | AcceptIncomplete { .. } => Independent,
        SetScheduleWithRetention { .. } => Reads,
        MergeWithMarkers { dry_run: true, .. } | PreviewRestore { .. } | DiscardBranches { .. } => Reads,
        Merge { dry_run: false, .. } | MergeWithMarkers { dry_run: false, .. } => Conflicts(Operation::Merge),
        MergeCommits { dry_run: true, .. } => Reads,
        MergeCommits { dry_run: false, .. } => Conflicts(Operation::Merge),
        Restore { .. } => Conflicts(Operation::Restore),
    }
}

/// The services change files only through views and merges, which the mount also refuses by itself.
fn service_relation(request: &api::Request) -> Relation {
    use Relation::*;
    use api::Request::*;
    match request {
        Undo { dry_run: false, .. } | UndoPaths { dry_run: false, .. } => Conflicts(Operation::Undo),
        // Even a listing would load the service.
        Hooks { .. } | Jobs { .. } | Triggers { .. } => Conflicts(Operation::Job),
        Load { name } if CHANGING_SERVICES.contains(&name.as_str()) => Conflicts(Operation::Job),
        Undo { dry_run: true, .. } | UndoPaths { dry_run: true, .. } | Context { .. } => Reads,
        Search { ask } if matches!(**ask, SearchRequest::Add { .. } | SearchRequest::Scan { .. }) => Reads,
        _ => Independent,
    }
}

/// Whether a release of Linux, as uname(1) prints it, is older than [`OLDEST_LINUX`].
fn is_too_old(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|version| version < OLDEST_LINUX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_of_linux_are_compared_by_number() {
        assert!(["4.18.0-553.el8", "5.4.0\n", "5.7"].into_iter().all(is_too_old));
        assert!(!["5.8.0", "5.15.0-1-amd64", "6.1-rc1", "10.0", ""].into_iter().any(is_too_old));
    }
}
