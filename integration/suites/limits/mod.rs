//! Extreme sizes: many files, many open files, large and sparse files, long and unusual names, and a full disk. The
//! daemon must stay within its memory limit (invariant I7).

mod directory;
mod disk_full;
mod files;
mod metadata_full;
mod objects;
mod space;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Target;
use nexus_harness::tool::needs_feature;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("many-files", directory::many_files),
        Case::new("listing-while-changing", directory::listing_while_changing),
        Case::new("names", directory::names),
        Case::new("open-files", files::open_files)
            .requires(|_| needs_feature("a limit of 10200 open files", "ulimit -n 10200")),
        Case::new("large-write", files::large_write).long(),
        Case::new("written-at-random", files::written_at_random),
        Case::new("many-objects", objects::many_objects).proves(Invariant(31)),
        Case::new("sparse-8-tib", files::sparse),
        Case::new("disk-full", disk_full::run),
        Case::new("disk-full-beside-a-store", disk_full::beside_a_store).long(),
        Case::new("disk-full-with-snapshots", disk_full::with_snapshots).proves(Invariant(9)),
        Case::new("overwrite-on-a-small-disk", space::overwrite),
        Case::new("fallocate-holds-space", space::fallocate),
        Case::new("full-xfs-after-a-reflink-copy", space::reflink_copy),
        Case::new("memory-with-many-arenas", directory::memory_with_many_arenas).long(),
    ];
    cases.extend(metadata_full::cases());
    cases
}

/// The daemon's memory limit, in MiB.
const MEMORY_MIB: u64 = 128;

/// The mount option that sets the memory limit.
fn memory_option() -> String {
    format!("memory={MEMORY_MIB}M")
}

/// Fails if the daemon exceeds its memory limit.
fn check_memory(target: &mut Target) -> Check {
    if let Some(mount) = target.mount() {
        let mib = mount.memory_kib()? >> 10;
        ensure!(mib <= MEMORY_MIB, "the daemon takes {mib} MiB of memory, its limit is {MEMORY_MIB}");
    }
    Ok(())
}
