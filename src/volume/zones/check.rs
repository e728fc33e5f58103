//! Checks this node's replica of each zone for damage.

use std::sync::Arc;

use nexus_content::{Reading, Scope};
use nexus_drivers::disk::RealDisk;
use nexus_kernel::{Result, Zone, ZoneIndex};
use nexus_zone::cluster::node::{self, StoredZone, ZoneFiles, ZoneNode};

use super::metastores::RedbZones;
use crate::volume::check::{Checker, describe, is_unused_blob};
use crate::volume::data_dir::has_zones;
use crate::volume::engine::Engine;

/// The cache size of a metastore that is opened only to be checked.
const CACHE_BYTES: u64 = 8 << 20;

/// Checks the zones of a running node.
pub(super) fn open_zones(engine: &Engine, node: &ZoneNode, checker: &mut Checker) -> Result<()> {
    for joined in node.zones() {
        match joined.is_witness() {
            true => skip_witness(joined.name(), checker),
            false => check_zone(engine, joined.name(), checker, &mut |read| joined.zone().read_committed(read))?,
        }
    }
    for zone in node.failed_zones() {
        checker.add_damage(&format!("zone {} can't be opened: {}", zone.title(), zone.why));
    }
    Ok(())
}

/// Checks the zones as they are on disk, without starting the node.
pub(super) fn stored_zones(engine: &Engine, checker: &mut Checker) -> Result<()> {
    if !has_zones(engine.path()) {
        return Ok(());
    }
    for (index, name, files) in node::stored_zones(&engine.path().join("zones"))? {
        let checked = files.and_then(|files| {
            let stored = open_stored(engine, index, &files, checker.deep)?;
            if files.record.about.witness {
                skip_witness(&name, checker);
                return Ok(());
            }
            check_zone(engine, &name, checker, &mut |read| stored.read(read))
        });
        if let Err(error) = checked {
            checker.add_damage(&format!("zone {name} can't be opened: {error}"));
        }
    }
    Ok(())
}

fn check_zone(engine: &Engine, name: &str, checker: &mut Checker, reading: &mut Reading<'_>) -> Result<()> {
    let scope = Scope { deep: checker.deep, writer: Some(engine.writer()) };
    let prefix = format!("zone {name}: ");
    let summary = nexus_content::check_state(reading, &engine.content, scope, &mut |finding| {
        if !is_unused_blob(&finding) {
            checker.add(&prefix, &finding);
        }
    })?;
    reading(&mut |zone| {
        engine
            .root
            .read(&mut |host| nexus_content::check_branches(host, zone, &mut |finding| checker.add(&prefix, &finding)))
    })?;
    checker.add_checked(prefix + &describe(&summary));
    Ok(())
}

fn open_stored(engine: &Engine, index: ZoneIndex, files: &ZoneFiles, deep: bool) -> Result<StoredZone> {
    let metastores = RedbZones::new(Arc::new(RealDisk::new()), engine.path().join("meta"), CACHE_BYTES);
    StoredZone::open(index, files, engine.wal.clone(), metastores.open_to_check(index, deep)?)
}

fn skip_witness(name: &str, checker: &mut Checker) {
    checker.add_checked(format!("zone {name}: this node is a witness, and has none of its files"));
}
