//! Checks this node's replica of each zone, and its copies of other members' content, for damage.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use nexus_content::integrity::WHOLE_BLOB;
use nexus_content::{CheckSummary, Finding, Reading, Scope, Severity};
use nexus_drivers::disk::RealDisk;
use nexus_kernel::model::{Blob, Extent, decode, keys};
use nexus_kernel::query::history::pins_in;
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Result, Table, Zone, ZoneIndex};
use nexus_zone::cluster::node::{self, StoredZone, ZoneFiles, ZoneNode};
use nexus_zone::cluster::replication::{ReplicaCheck, ReplicaStore};
use nexus_zone::cluster::store::records::SETTING;

use super::metastores::RedbZones;
use super::replica_integrity;
use crate::config::ByteSize;
use crate::volume::check::{Checker, describe, is_unused_blob};
use crate::volume::data_dir::has_zones;
use crate::volume::engine::Engine;

/// The cache size of a metastore that is opened only to be checked.
const CACHE_BYTES: u64 = 8 << 20;
/// Maximum number of inodes listed for one damaged replica.
const MAX_LISTED_INODES: usize = 20;

/// Checks the zones of a running node.
pub(super) fn open_zones(
    engine: &Engine,
    node: &ZoneNode,
    replicas: Option<&ReplicaStore>,
    checker: &mut Checker,
) -> Result<()> {
    for joined in node.zones() {
        if joined.is_witness() {
            skip_witness(joined.name(), checker);
            continue;
        }
        let zone = &**joined.zone();
        check_zone(engine, joined.name(), checker, &mut |scope, report| {
            nexus_content::check_zone(zone, &engine.content, scope, report)
        })?;
        // Two copies are not from the same moment, so a branch that comes or goes in between looks damaged.
        let mut is_suspect = false;
        zone.read_fixed(&mut |origin| {
            engine.root.read_fixed(&mut |host| nexus_content::check_branches(host, origin, &mut |_| is_suspect = true))
        })?;
        if is_suspect {
            check_branches(engine, joined.name(), checker, &mut |read| zone.read_committed(read))?;
        }
        if let Some(replicas) = replicas {
            check_replicas(replicas, joined.index(), joined.name(), checker, &mut |read| zone.read_fixed(read))?;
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
            let reading: &mut Reading<'_> = &mut |read| stored.read(read);
            check_zone(engine, &name, checker, &mut |scope, report| {
                nexus_content::check_state(reading, &engine.content, scope, report)
            })?;
            check_branches(engine, &name, checker, reading)?;
            reading(&mut |state| {
                if SETTING.get(state)?.is_some() {
                    checker.add_checked(format!("zone {name}: its store is checked only while the volume is mounted"));
                }
                Ok(())
            })?;
            let root = engine.path().join("mirror");
            let replicas = ReplicaStore::open_to_check(Arc::new(RealDisk::new()), root, &[index])?;
            check_replicas(&replicas, index, &name, checker, reading)
        });
        if let Err(error) = checked {
            checker.add_damage(&format!("zone {name} can't be opened: {error}"));
        }
    }
    Ok(())
}

/// Checks a zone within a scope, and reports each finding.
type Check<'a> = dyn FnMut(Scope, &mut dyn FnMut(Finding)) -> Result<CheckSummary> + 'a;

fn check_zone(engine: &Engine, name: &str, checker: &mut Checker, check: &mut Check<'_>) -> Result<()> {
    let scope = Scope { deep: checker.deep, writer: Some(engine.writer()) };
    let prefix = format!("zone {name}: ");
    let summary = check(scope, &mut |finding| {
        if !is_unused_blob(&finding) {
            checker.add(&prefix, &finding);
        }
    })?;
    checker.add_checked(prefix + &describe(&summary));
    Ok(())
}

/// Checks this volume's branches of a zone.
fn check_branches(engine: &Engine, name: &str, checker: &mut Checker, reading: &mut Reading<'_>) -> Result<()> {
    let prefix = format!("zone {name}: ");
    let mut report = |finding| checker.add(&prefix, &finding);
    reading(&mut |zone| engine.root.read(&mut |host| nexus_content::check_branches(host, zone, &mut report)))
}

/// In a deep check, verifies this node's copies of other members' content in a zone.
fn check_replicas(
    replicas: &ReplicaStore,
    zone: ZoneIndex,
    name: &str,
    checker: &mut Checker,
    reading: &mut Reading<'_>,
) -> Result<()> {
    if !checker.deep {
        return Ok(());
    }
    let mut bytes = 0;
    let mut needed = Vec::new();
    reading(&mut |state| {
        for (blob, _) in replicas.blobs(zone) {
            let record = state.get(Table::Blob, &keys::blob(blob))?.map(|value| decode::<Blob>("blob", &value));
            needed.extend(record.transpose()?.filter(|record| record.live > 0).map(|_| blob));
        }
        Ok(())
    })?;
    for blob in needed {
        let damage = match replicas.scrub(zone, blob, WHOLE_BLOB) {
            Ok(check) => {
                bytes += check.bytes;
                describe_replica(blob, &check, reading)?
            }
            Err(Error::Corrupt(text) | Error::Io(text)) => Some(text),
            // It has been freed since the records were read.
            Err(Error::NotFound) => None,
            Err(error) => return Err(error),
        };
        if let Some(text) = damage {
            checker.add(&format!("zone {name}: "), &Finding { severity: Severity::Damage, text });
        }
    }
    if bytes > 0 {
        checker.add_checked(format!("zone {name}: {} of other members' content read", ByteSize(bytes)));
    }
    Ok(())
}

/// Describes the damage to a replica that matters to the zone, with the inodes affected.
fn describe_replica(blob: BlobId, check: &ReplicaCheck, reading: &mut Reading<'_>) -> Result<Option<String>> {
    let damaged: Ranges = check.damaged.iter().cloned().collect();
    let mut live = Vec::new();
    let mut inodes = BTreeSet::new();
    if !damaged.is_empty() {
        let parts = |offset: u64, len: u64| damaged.parts_in(&(offset..offset.saturating_add(len)));
        reading(&mut |state| {
            for (_, pin) in pins_in(state, blob)? {
                live.extend(parts(pin.blob_offset, pin.len));
            }
            state.try_scan(Table::Extent, &[], &[0xff; 17], &mut |key, value| {
                let extent: Extent = decode("extent", value)?;
                if extent.blob == blob && !parts(extent.blob_offset, extent.len).is_empty() {
                    live.extend(parts(extent.blob_offset, extent.len));
                    inodes.insert(keys::parse_pair(key)?.0);
                }
                Ok(ControlFlow::Continue(()))
            })
        })?;
    }
    let Some(text) = replica_integrity::describe(blob, &live.into_iter().collect(), check.fault) else {
        return Ok(None);
    };
    if inodes.is_empty() {
        return Ok(Some(text));
    }
    let named: Vec<_> = inodes.iter().take(MAX_LISTED_INODES).map(u64::to_string).collect();
    let more = if inodes.len() > MAX_LISTED_INODES { ", ..." } else { "" };
    Ok(Some(format!("{text}; affected inodes (use `find -inum` to get their paths): {}{more}", named.join(", "))))
}

fn open_stored(engine: &Engine, index: ZoneIndex, files: &ZoneFiles, deep: bool) -> Result<StoredZone> {
    let metastores = RedbZones::new(Arc::new(RealDisk::new()), engine.path().join("meta"), CACHE_BYTES);
    StoredZone::open(index, files, engine.wal.clone(), metastores.open_to_check(index, deep)?)
}

fn skip_witness(name: &str, checker: &mut Checker) {
    checker.add_checked(format!("zone {name}: this node is a witness, and has none of its files"));
}
