//! Zones that keep their content and their backups in a store of their own.

mod access;
mod backups;
mod capacity;
mod collection;
mod crashes;
mod damage;
mod files;
mod fixture;
mod moves;
mod outages;
mod privacy;

use nexus_harness::case::Case;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("store: a zone outgrows its members' disks, and is stored once", capacity::outgrows_disks),
        Case::new("store: a write to a nearly full disk waits for the zone's uploads", capacity::nearly_full_disk),
        Case::new("store: the first upload needs no room on a full disk", capacity::upload_from_full_disk),
        Case::new("store: a write to a full disk does not wait for a quorum", capacity::full_disk_without_quorum),
        Case::new("store: reads need no writer, and a replacement moves nothing", capacity::replacement),
        Case::new("store: private bytes from before the share stay out of the bucket", privacy::from_before_share),
        Case::new("store: content and backups are compressed and encrypted", privacy::encrypted),
        Case::new("store: a member without credentials works, also as the leader", access::without_credentials),
        Case::new("store: an endpoint gets no request until it is approved", access::unapproved_endpoint),
        Case::new("store: a redirect takes no credentials elsewhere", access::redirect),
        Case::new("store: removing the last member with access warns", access::last_member_with_access),
        Case::new("store: a member that is too old and an unusable store are refused", access::refusals),
        Case::new("store: the newest backup is restored, and fences the old zone", backups::newest),
        Case::new("store: an earlier backup is restored, which was taken under writes", backups::earlier),
        Case::new("store: backups expire, and their objects are deleted", backups::expiry).long(),
        Case::new("store: zone recover fences the members that were given up", backups::recovered).long(),
        Case::new("store: a recovery that is interrupted still fences", backups::interrupted_recovery),
        Case::new("store: a recovery without access says that it has not fenced", backups::recovered_without_access),
        Case::new("store: a restore onto a mount point is refused before it fences", backups::onto_mount_point),
        Case::new("store: snapshots, branches and open files keep objects, and the rest goes", collection::holders),
        Case::new("store: sparse objects are compacted without a command", collection::in_background).long(),
        Case::new("store: a zone moves to a store and to another under writes", moves::under_writes),
        Case::new("store: replicas carry writes up to a bound while the bucket is down", outages::bound),
        Case::new("store: the others upload what an absent member wrote", outages::absent_writer).long(),
        Case::new("store: offline work and pins need no bucket", outages::offline),
        Case::new("store: a writer caches its uploaded content after an outage", outages::late_fetch).long(),
        Case::new("store: damaged and missing objects are repaired from a cache", damage::repaired).long(),
        Case::new("store: damaged and missing objects without a copy are reported", damage::reported),
        Case::new("store: lost objects and a lost claim come back", damage::returning),
        Case::new("store: a loss is still reported after a move and a restore", damage::after_move),
        Case::new("store: a member without the newest key reads through others, and says so", privacy::rotated_key),
    ];
    cases.extend(crashes::cases());
    cases
}
