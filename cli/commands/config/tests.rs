//! Tests of the values and sources that `config` reports.

use std::cell::RefCell;
use std::collections::BTreeSet;

use clap::Parser;
use nexus::{Config, VolumeBuilder};
use nexus_errors::CodedResult;

use super::*;
use crate::Cli;
use crate::commands::Command;

/// The rows, as `KEY | VALUE | SOURCE`, for a user whose home directory is empty.
fn explain(variables: &[(&str, &str)], file: &str, flags: &str) -> CodedResult<Vec<String>> {
    let cli = Cli::try_parse_from(["nexus-fuse", "config"].into_iter().chain(flags.split_whitespace())).unwrap();
    let Command::Config(args) = cli.command else { panic!("config was parsed as something else") };
    let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
    let sources = Sources {
        variables: Settings::from_environment(variable).unwrap(),
        file: toml::from_str(file).unwrap(),
        file_path: "/c.toml".to_owned(),
        flags: args.mount.settings().unwrap(),
        is_volume_named: false,
    };
    let home = tempfile::tempdir().unwrap();
    let rows = sources.explain(&Environment { home: Some(home.path().to_owned()), ..Environment::default() })?;
    Ok(rows.iter().map(|row| cells(row).join(" | ")).collect())
}

#[track_caller]
fn assert_has(rows: &[String], expected: &[&str]) {
    for row in expected {
        assert!(rows.iter().any(|other| other == row), "{row:?} is not in {rows:#?}");
    }
}

#[test]
fn every_setting_is_listed() {
    let variables = RefCell::new(BTreeSet::new());
    Settings::from_environment(|name| {
        variables.borrow_mut().insert(name.trim_start_matches("NEXUS_").to_lowercase());
        None
    })
    .unwrap();
    let rows = explain(&[], "", "").unwrap();
    let keys: BTreeSet<_> = rows.iter().map(|row| row.split(' ').next().unwrap().to_owned()).collect();
    assert_eq!(keys, variables.into_inner());
    assert!(rows.iter().all(|row| row.ends_with("| default")), "{rows:#?}");
    assert_has(&rows, &["distro | - | default", "cache | 96 MiB | default", "record_store | sqlite | default"]);
}

#[test]
fn each_value_names_the_strongest_source_that_sets_it() {
    let variables =
        [("NEXUS_DISTRO", "server"), ("NEXUS_LOG", "warn"), ("NEXUS_MEMORY", "64M"), ("NEXUS_OPTIONS", "ro")];
    let file = "log = 'debug'\nmemory = '128M'\nendpoint = 'localhost:9000'";
    assert_has(
        &explain(&variables, file, "/mnt --memory 1G -o noatime --store s3://b/p").unwrap(),
        &[
            "distro | server | variable NEXUS_DISTRO",
            "services | all | distro server",
            "record_store | sqlite | distro server",
            "log | debug | file /c.toml",
            "endpoint | http://localhost:9000 | file /c.toml",
            "memory | 1 GiB | flag --memory",
            "cache | 384 MiB | default",
            "object_store | cloud | flag --store",
            "options | ro,noatime | variable NEXUS_OPTIONS, flag --options",
        ],
    );
}

#[test]
fn settings_that_follow_from_others_name_their_cause() {
    assert_has(
        &explain(&[("NEXUS_OPTIONS", "memory=64M")], "", "--memory 1G --volatile --accept-outdated").unwrap(),
        &[
            "memory | 64 MiB | variable NEXUS_OPTIONS",
            "store | memory:// | flag --volatile",
            "store_backup | none | flag --accept-outdated",
        ],
    );
    assert_has(&explain(&[], "", "--distro cloud").unwrap(), &["record_store | - | default"]);
}

#[test]
fn secrets_are_not_shown() {
    let file = "record_store = 'postgres://me:secret@db/n?password=secret'\nstore_key = 'command:echo secret'";
    let rows = explain(&[("NEXUS_CACHE_STORE", "unix:///v.sock?pass=secret")], file, "").unwrap();
    assert!(!rows.concat().contains("secret"), "{rows:#?}");
    assert_has(&rows, &["record_store | postgres://db/n | file /c.toml", "store_key | command:*** | file /c.toml"]);
    assert!(!explain(&[], "endpoint = 'https://me:secret@s3'", "").unwrap_err().to_string().contains("secret"));
}

#[test]
fn what_a_volume_has_saved_is_shown_unless_it_is_overridden() {
    let dir = tempfile::tempdir().unwrap();
    let (data, store) = (format!("data = '{}/data'\n", dir.path().display()), dir.path().join("store"));
    let file = format!("{data}store = {store:?}\nstore_compression = 'lz4'\nstore_max_requests = 7");
    let config: Config = toml::from_str::<Settings>(&file).unwrap().resolve(&Environment::default()).unwrap();
    VolumeBuilder::with_config(config).open().unwrap().close().unwrap();
    assert_has(
        &explain(&[], &data, "--store-compression none").unwrap(),
        &[
            &format!("store | file://{} | saved with the volume", store.display()),
            "store_max_requests | 7 | saved with the volume",
            "store_compression | none | flag --store-compression",
        ],
    );
}
