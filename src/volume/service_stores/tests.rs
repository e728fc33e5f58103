//! Tests of how a volume chooses and opens the stores of its services.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use nexus_harness::servers::{Postgres, Valkey};
use nexus_kernel::ports::record_store::Dialect;

use super::*;
use crate::config::{Config, MetastoreKind};
use crate::testing::config;
use crate::{Volume, VolumeBuilder};

fn open(config: Config, record_store: &str, cache_store: &str) -> crate::Result<Volume> {
    let (record_store, cache_store) = (record_store.parse().unwrap(), cache_store.parse().unwrap());
    VolumeBuilder::with_config(config).service_stores(ServiceStoreConfig { record_store, cache_store }).open()
}

fn create_table(volume: &Volume) -> Result<()> {
    let records = volume.service_stores.records()?;
    records.transaction(&mut |transaction| transaction.execute("CREATE TABLE t (id BIGINT)", &[]).map(drop))
}

fn is_cached(volume: &Volume) -> Result<bool> {
    volume.service_stores.cache().set(b"key", "value".into(), Duration::from_secs(3600))?;
    Ok(volume.service_stores.cache().get(b"key")?.is_some())
}

#[test]
fn the_embedded_database_is_created_on_first_use() {
    let dir = tempfile::tempdir().unwrap();
    let volume = open(config(dir.path()), "sqlite", "none").unwrap();
    let state = volume.service_stores.state_dir().unwrap();
    assert_eq!((state.exists(), is_cached(&volume)), (false, Ok(false)));
    create_table(&volume).unwrap();
    assert_eq!(state.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    assert!(state.join("records.db").exists());
    volume.close().unwrap();
    drop(volume);
    let volume = open(config(dir.path()), "sqlite", "memory").unwrap();
    assert_eq!(volume.service_stores.records().unwrap().query("SELECT id FROM t", &[]), Ok(Vec::new()));
    assert_eq!(is_cached(&volume), Ok(true));
}

#[test]
fn a_volume_in_memory_keeps_its_records_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.drivers.metastore = MetastoreKind::Memory;
    let volume = open(config, "sqlite", "none").unwrap();
    create_table(&volume).unwrap();
    assert_eq!((volume.service_stores.state_dir(), volume.path().join("services").exists()), (None, false));
}

#[test]
#[ignore = "needs PostgreSQL and Valkey"]
fn a_volume_opens_whether_or_not_its_servers_respond() {
    let (dir, mut postgres, mut valkey) =
        (tempfile::tempdir().unwrap(), Postgres::start().unwrap(), Valkey::start().unwrap());
    let volume = open(config(dir.path()), &postgres.url(), &valkey.url()).unwrap();
    assert_eq!(volume.service_stores.records().unwrap().dialect(), Dialect::Postgres);
    assert_eq!((create_table(&volume), is_cached(&volume)), (Ok(()), Ok(true)));
    assert!(!volume.path().join("services").exists());
    volume.close().unwrap();
    drop(volume);

    postgres.stop().unwrap();
    valkey.stop().unwrap();
    let without_roots = format!("{}?sslrootcert={}/missing", postgres.url(), dir.path().display());
    let refused = open(config(dir.path()), &without_roots, "none").err().unwrap().to_string();
    assert!(refused.contains("cannot read sslrootcert") && !refused.contains(Postgres::PASSWORD), "{refused}");
    let volume = open(config(dir.path()), &postgres.url(), &valkey.url()).unwrap();
    assert!(matches!(create_table(&volume), Err(Error::Unavailable(_))));
    assert!(matches!(is_cached(&volume), Err(Error::Unavailable(_))));
}
