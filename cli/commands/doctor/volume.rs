//! The checks of mounts and volumes. Most restate the health conditions of a daemon, and add the fix.

use std::path::Path;

use nexus::state::{Condition, ConditionKind};
use nexus_client::{connect, find};
use nexus_control::{BackupStatus, SpaceStatus, Status};
use nexus_errors::{CodedResult, Context};
use nexus_mount::mounting::{Liveness, probe, table};

use super::finding::{Finding, Level};
use crate::commands::status::{VolumeState, query_all};
use crate::commands::zone::OwnerMismatch;
use crate::output::{count, duration, shell_word, size};

/// Less free space than this is low on any disk.
const LOW_BYTES: u64 = 256 << 20;
/// Less than this share is low too, unless it is at least [`AMPLE_BYTES`].
const LOW_PERCENT: u64 = 5;
const AMPLE_BYTES: u64 = 10 << 30;
/// An older backup is pointed out.
const OLD_BACKUP_SEC: u64 = 24 * 3600;

/// Checks the volume that `target` names, or else all. Fails if it cannot be found, or its daemon refuses the caller.
pub(super) fn check(target: Option<&Path>) -> CodedResult<Vec<Finding>> {
    let states = query_all(target)?;
    let mut findings = if connect::has_server() { Vec::new() } else { mounts(target)? };
    for state in states {
        let (name, found) = match state {
            VolumeState::Running { status, .. } => {
                let name = status.mounts.first().map_or(&status.data, |mount| &mount.target);
                (name.to_string_lossy().into_owned(), running(&status))
            }
            VolumeState::NotMounted { name } => (name, not_mounted(target)),
            VolumeState::Remote { name, client, .. } => {
                let fix = "check the network, the token, and `nexus-fuse status` on the server";
                let failed = |problem| Finding::new(Level::Error, "server", problem, fix);
                let connected = || Finding::ok("server", format!("connected to {}", client.server));
                (name, vec![client.problem.clone().map_or_else(connected, failed)])
            }
            VolumeState::Foreign { name } => {
                let message = "not checked, because it belongs to another user";
                (name, vec![Finding::new(Level::Note, "daemon", message, "run `nexus-fuse doctor` as that user")])
            }
            // The check of the mounts has reported it.
            VolumeState::Unresponsive { name, .. } if findings.iter().any(|it| it.volume.as_ref() == Some(&name)) => {
                continue;
            }
            VolumeState::Unresponsive { name, health, .. } => (name, health.conditions.iter().map(explain).collect()),
        };
        findings.extend(found.into_iter().map(|finding| finding.of(&name)));
    }
    Ok(findings)
}

/// Finds the mounts, also of zones, buckets and branches, that no daemon answers for.
fn mounts(target: Option<&Path>) -> CodedResult<Vec<Finding>> {
    let mut entries = table::mounts().context("cannot read the mount table")?;
    entries.retain(|entry| entry.is_ours() || entry.is_remote());
    if target.is_some() {
        let around = || find::around(&target?.canonicalize().ok()?);
        let volume = find::by_name(target, None).ok().or_else(around);
        let is_own = |volume: &find::Volume, entry: &table::Entry| {
            volume.mount.as_ref() == Some(entry) || find::is_mount_of(volume, entry)
        };
        entries.retain(|entry| volume.as_ref().is_some_and(|volume| is_own(volume, entry)));
    }
    let check = |entry: &table::Entry| {
        let name = entry.target.to_string_lossy();
        let (message, fix) = match probe(&entry.target) {
            Liveness::Alive => return None,
            Liveness::Dead => (
                "the mount is dead, because its daemon has ended",
                format!("repeat the command that mounted it, or remove it with `umount -l {}`", shell_word(&*name)),
            ),
            Liveness::Hung => (
                "the mount does not respond",
                format!(
                    "read its daemon's log; `umount -f {}` aborts it, and fails its open files",
                    shell_word(&*name)
                ),
            ),
        };
        Some(Finding::new(Level::Error, "mounts", message, fix).of(&name))
    };
    let findings: Vec<_> = entries.iter().filter_map(check).collect();
    let passed = || vec![Finding::ok("mounts", format!("{}, none dead", count(entries.len() as u64, "mount")))];
    Ok(if findings.is_empty() { passed() } else { findings })
}

fn not_mounted(target: Option<&Path>) -> Vec<Finding> {
    let message = "the volume is not mounted, so its stores, peers and backups were not checked";
    let note = Finding::new(Level::Note, "daemon", message, "mount it; `nexus-fuse fsck` checks it without a mount");
    let data = find::by_name(target, None).ok().and_then(|volume| volume.data);
    let disk = data.and_then(|data| rustix::fs::statvfs(data).ok()).map(|disk| SpaceStatus {
        total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        available_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
    });
    std::iter::once(note).chain(disk.as_ref().map(space)).collect()
}

/// The health conditions, and the state of everything that has none.
fn running(status: &Status) -> Vec<Finding> {
    let mut problems: Vec<_> = status.health.conditions.iter().map(explain).collect();
    problems.extend(status.remote_stores().filter(|store| store.volatile).map(|store| {
        let message = format!("store {} is in memory, so its content is lost when the daemon exits", store.name);
        Finding::new(Level::Warning, "stores", message, "keep files that matter in another store")
    }));
    // A daemon without mounts has paths that are not this machine's.
    if !status.mounts.is_empty() {
        for path in status.shared_zones.iter().filter_map(|zone| zone.mounts.first()) {
            if let Some(OwnerMismatch { problem, fix }) = OwnerMismatch::at(path) {
                problems.push(Finding::new(Level::Warning, "owners", problem, fix));
            }
        }
    }
    let stores = match status.remote_stores().count() as u64 {
        0 => "all content is in the data directory".to_owned(),
        number => format!("{}; no recent request has failed", count(number, "store")),
    };
    let peers = match status.shared_zones.len() as u64 {
        0 => "no zone is shared".to_owned(),
        number => format!("{}; all members respond", count(number, "zone")),
    };
    let daemon = format!("process {}, version {}, up {}", status.pid, status.version, duration(status.uptime_sec));
    let mut findings = vec![
        Finding::ok("daemon", daemon),
        space(&status.space),
        Finding::ok("stores", stores),
        Finding::ok("peers", peers),
        backup(status.backup.as_ref()),
    ];
    findings.retain(|finding| problems.iter().all(|problem| problem.check != finding.check));
    findings.extend(problems);
    findings
}

const FREE_SPACE: &str = "free space on the disk of the data directory: remove files or snapshots and run \
    `nexus-fuse gc`, or drop cached content with `nexus-fuse evict`. Unless --keep-backups is set, `gc` also drops all \
    backups but the newest";

fn space(&SpaceStatus { total_bytes, available_bytes }: &SpaceStatus) -> Finding {
    let message = format!("{} available of {}", size(available_bytes), size(total_bytes));
    match available_bytes < (total_bytes / 100 * LOW_PERCENT).clamp(LOW_BYTES, AMPLE_BYTES) {
        true => Finding::new(Level::Warning, "space", format!("only {message}"), FREE_SPACE),
        false => Finding::ok("space", message),
    }
}

fn backup(backup: Option<&BackupStatus>) -> Finding {
    let Some(BackupStatus { age_sec, late_store, .. }) = backup else {
        let fix = "archive a snapshot with `nexus-fuse export` or tar; a volume with --store and --store-backup backs itself up";
        return Finding::new(Level::Note, "backup", "the metadata is not backed up to a store", fix);
    };
    let flush = "run `nexus-fuse flush`, and read the daemon's log if that fails";
    let age = age_sec.map_or("there is no backup yet".to_owned(), |age| format!("the last is {} old", duration(age)));
    match (age_sec, late_store) {
        (_, Some(store)) => {
            Finding::new(Level::Warning, "backup", format!("{age}, and uploads to store {store} are overdue"), flush)
        }
        (None, None) => Finding::new(Level::Warning, "backup", age, flush),
        // Only changes are backed up, so the backup of an idle volume grows old.
        (Some(OLD_BACKUP_SEC..), None) => {
            Finding::new(Level::Note, "backup", age, format!("none if no file has changed since; otherwise {flush}"))
        }
        (Some(_), None) => Finding::ok("backup", age),
    }
}

fn explain(condition: &Condition) -> Finding {
    let (check, mut fix) = remedy(condition.kind);
    // A bucket's own settings are corrected in the same way, whoever uses it.
    let is_bucket_setting = matches!(
        condition.kind,
        ConditionKind::StoreRefusesDeletions | ConditionKind::StoreKeepsVersions | ConditionKind::StoreHasArchived
    );
    if condition.zone.is_some() && check == "stores" && !is_bucket_setting {
        fix = "see `nexus-fuse zone store ZONE`, and the daemon's log on a member with access";
    }
    let level = if condition.is_error() { Level::Error } else { Level::Warning };
    Finding { condition: Some(condition.kind.as_str()), ..Finding::new(level, check, &condition.message, fix) }
}

/// The check that a kind of condition belongs to, and its fix.
fn remedy(kind: ConditionKind) -> (&'static str, &'static str) {
    use ConditionKind::*;
    match kind {
        DaemonUnreachable => ("daemon", "read daemon.log in the data directory, then unmount and mount the volume"),
        DiskError => ("disk", "repair the disk of the data directory, unmount, run `nexus-fuse fsck`, and mount again"),
        DiskFull => ("space", FREE_SPACE),
        ContentMissing => {
            ("disk", "list the affected files with `nexus-fuse fsck --deep`, and restore them from a backup")
        }
        StoreUnreachable => {
            ("stores", "find the cause with `nexus-fuse store test URL`; requests resume by themselves")
        }
        StoreFenced => ("stores", "take the store back as the message says, or use the copy that has claimed it"),
        StoreUnclaimed => ("stores", "claim the store once the original volume is gone, or migrate its content away"),
        BackupContentLost => ("stores", "put the missing objects back, or wait until those backups expire"),
        BackupsDropped => ("backup", "enlarge the store, or set --keep-backups so that none is dropped early"),
        StoreHasArchived => {
            ("stores", "restore the objects with the provider's tools, and remove the rule that archives")
        }
        BackupSetting => ("stores", "correct the clock or the setting that the message names"),
        StoreBehind => ("stores", "check the store and its --upload-limit; `nexus-fuse flush` waits for the uploads"),
        AttachmentNotMounted => {
            ("stores", "fix what the daemon's log names and mount again, or `nexus-fuse detach` it")
        }
        AttachmentUploadsPending => ("stores", "check the bucket and its credentials; the uploads are retried"),
        AttachmentUnconditional => ("stores", "write to the bucket from one machine only, or keep locks in a zone"),
        BackupFailing => ("backup", "check the store with `nexus-fuse store test URL`, then run `nexus-fuse flush`"),
        ZoneNotBackedUp => ("backup", "run `nexus-fuse zone backup ZONE` on a member that has a store"),
        StoreRefusesDeletions => ("stores", "allow deletions below the store's prefix, or accept that it only grows"),
        StoreKeepsVersions => ("stores", "add the lifecycle rule with the provider's tools"),
        ZoneBackupLost => ("backup", "look for further damage with `nexus-fuse scrub`"),
        ZoneBackupUnchecked => ("backup", "bring the zone's members back, then run `nexus-fuse flush`"),
        ZoneNotOpen => {
            ("peers", "restore the damaged file, or run `nexus-fuse zone destroy ZONE --here` and join again")
        }
        ZoneNotMounted => ("peers", "fix what the daemon's log names, and mount the volume again"),
        ZoneRemoved => ("peers", "run `nexus-fuse zone leave ZONE`, and join again with a new invitation"),
        ZoneNoQuorum => ("peers", "start the members, and check the network and the firewalls between them"),
        ZoneSaveFailed => ("peers", "bring the other members back, and free space on this node's disk"),
        ZoneLateTextKept => {
            ("peers", "copy back what the saves were not meant to replace, then delete the directories")
        }
        ZoneChangesRejected => ("peers", "read each changes.txt, copy back what you need, then delete the directories"),
        MemberOneWay => {
            ("peers", "let the members connect to this node's address: check its firewall, and --advertise")
        }
        ZoneOutdated => ("peers", "copy out what you need, remove this member, and join from a new data directory"),
        ZoneUnderReplicated => ("peers", "bring members back or add one, or lower `nexus-fuse zone replicas`"),
        NotListening => ("peers", "mount the volume again with a free address in --listen"),
        MemberUnreachable => {
            ("peers", "start the member, and check the firewall; if it is lost, use `nexus-fuse zone remove-member`")
        }
        MemberMerging => ("peers", "if it lasts, see `nexus-fuse zone status` on that member"),
        ZonePinIncomplete => ("peers", "free disk space, bring the other members back, or pin less"),
        MemberLagging => ("peers", "watch it catch up in `nexus-fuse zone status`; if it does not, read its log"),
        MemberClockOff => ("peers", "synchronise each member's clock, for example with `timedatectl set-ntp true`"),
        ZoneQuorumForwarded => ("peers", "open or forward the port of a second member, or add a reachable witness"),
        MemberDiskFull => ("peers", "free space on that member's disk"),
        MemberStopped => ("peers", "read that member's log, then mount its volume again"),
        RecordStoreUnreachable => {
            ("services", "start the database, and check its address and credentials; Nexus reconnects by itself")
        }
        RecordStoreSetting => ("services", "change the setting on the database server"),
        CacheStoreUnreachable => {
            ("services", "start the server, and check its address and credentials; Nexus reconnects by itself")
        }
        AuditLogStuck => ("services", "fix what the database reports; the events in the spool are then copied"),
        JobsDead => ("services", "read `nexus-fuse job show`, then `nexus-fuse job retry` those that still matter"),
        TriggersWaiting => ("services", "fix what `nexus-fuse trigger ls` names; they then catch up"),
        RuleLapsed => ("services", "follow the message, or remove the rule; see `nexus-fuse hook ls` and `trigger ls`"),
        TokenExpiring => ("services", "put a new token of `nexus-fuse token create` into the client's token file"),
        CertificateExpiring | CertificateInvalid => ("services", "renew the certificate in its files"),
        GroupsClaimMissing => ("services", "have the provider put the claim into its tokens"),
        HookEventsDropped => ("services", "fix what `nexus-fuse hook ls` names, and catch up from `nexus-fuse log`"),
        JobsWaiting => ("services", "start a worker, or give this daemon slots with `nexus-fuse job config`"),
        IndexStalled => ("services", "fix what `nexus-fuse index ls` names, then run `nexus-fuse index wait`"),
        ServiceFailing => ("services", "read the daemon's log, then load the service again"),
        MountDead => ("daemon", "mount it again, or remove it with `nexus-fuse umount`"),
        _ => ("health", "see `nexus-fuse status`, and daemon.log in the data directory"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_below_a_share_of_the_disk_within_fixed_bounds() {
        let level = |available_bytes, total_bytes| space(&SpaceStatus { total_bytes, available_bytes }).level;
        assert_eq!([level(100 << 20, 1 << 30), level(4 << 30, 100 << 30)], [Level::Warning; 2]);
        assert_eq!([level(300 << 20, 1 << 30), level(6 << 30, 100 << 30), level(11 << 30, 1 << 50)], [Level::Ok; 3]);
    }

    #[test]
    fn a_bucket_that_keeps_garbage_fails_the_check_of_stores() {
        for kind in [ConditionKind::StoreRefusesDeletions, ConditionKind::StoreKeepsVersions] {
            let mut condition = Condition::new(kind, "garbage stays");
            let in_volume = explain(&condition);
            condition.zone = Some("app".to_owned());
            assert_eq!(in_volume.check, "stores");
            assert_eq!(explain(&condition).fix, in_volume.fix);
        }
    }

    #[test]
    fn a_missing_or_delayed_backup_is_a_warning_and_an_old_one_a_note() {
        let level = |age_sec, late: Option<&str>| {
            backup(Some(&BackupStatus { age_sec, late_store: late.map(str::to_owned), ..Default::default() })).level
        };
        assert_eq!([level(Some(60), None), level(Some(OLD_BACKUP_SEC), None)], [Level::Ok, Level::Note]);
        assert_eq!([level(None, None), level(Some(60), Some("cold"))], [Level::Warning; 2]);
    }
}
