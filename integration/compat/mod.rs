//! Compatibility with releases de83ad5, cdc5c94e, 4ab2dbd9, b860cc86 and 20214b5f: their data opens, and their output
//! keeps every key.
//!
//! The files in the directories of those names were recorded from them, and are never edited. See docs/reference/compatibility.md.

mod fixtures;

use std::collections::BTreeSet;
use std::path::Path;

use crate::ordinary_user::as_nobody;
use crate::sandbox::{Ended, PROGRAM, Sandbox};

/// The directory of this module.
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/compat");

/// Runs a script of this directory, which must succeed, and returns its standard output.
fn run_script(name: &str, arguments: &[&str]) -> String {
    let sandbox = Sandbox::new();
    let mut command = sandbox.command("timeout");
    command.args(["600", &format!("{DIRECTORY}/{name}")]).args(arguments);
    let ended = Ended::of(command.output().unwrap());
    assert_eq!(ended.status, 0, "{name} {arguments:?}: {}\n{}", ended.out, ended.err);
    ended.out
}

fn assert_reports(output: &str, recorded: &str) {
    let reported: BTreeSet<&str> = output.lines().collect();
    let missing: Vec<_> = recorded.lines().filter(|key| !reported.contains(key)).collect();
    assert!(missing.is_empty(), "no longer reported: {missing:#?}");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_and_metric_is_still_reported() {
    let output = run_script("list-output", &[PROGRAM]);
    assert_reports(&output, include_str!("de83ad5/output.txt"));
    assert_reports(&output, include_str!("cdc5c94e/output.txt"));
    assert_reports(&output, include_str!("4ab2dbd9/output.txt"));
    assert_reports(&output, include_str!("b860cc86/output.txt"));
    assert_reports(&output, include_str!("20214b5f/output.txt"));
}

#[test]
#[ignore = "needs root"]
fn every_json_key_metric_and_mcp_tool_of_the_services_is_still_reported() {
    let output = run_script("list-service-output", &[PROGRAM, PROGRAM]);
    assert_reports(&output, include_str!("cdc5c94e/service-output.txt"));
    assert_reports(&output, include_str!("4ab2dbd9/service-output.txt"));
    assert_reports(&output, include_str!("b860cc86/service-output.txt"));
    assert_reports(&output, include_str!("20214b5f/service-output.txt"));
}

#[test]
#[ignore = "needs root"]
fn every_json_key_of_runs_and_every_built_in_preset_is_still_reported() {
    let output = run_script("tracked", &["list", PROGRAM]);
    assert_reports(&output, include_str!("4ab2dbd9/run-output.txt"));
    assert_reports(&output, include_str!("b860cc86/run-output.txt"));
    assert_reports(&output, include_str!("20214b5f/run-output.txt"));
}

#[test]
#[ignore = "needs root"]
fn every_json_key_of_steps_and_held_changes_is_still_reported() {
    let output = run_script("steps", &["list", PROGRAM]);
    assert_reports(&output, include_str!("b860cc86/steps-output.txt"));
    assert_reports(&output, include_str!("20214b5f/steps-output.txt"));
}

#[test]
#[ignore = "needs root"]
fn every_json_key_and_metric_of_a_zone_with_a_store_is_still_reported() {
    let output = run_script("zone-store", &["list", PROGRAM]);
    assert_reports(&output, include_str!("b860cc86/zone-store-output.txt"));
    assert_reports(&output, include_str!("20214b5f/zone-store-output.txt"));
}

#[test]
#[ignore = "needs root"]
fn the_rust_examples_and_the_code_of_the_guide_still_run() {
    let program = Path::new(PROGRAM).with_file_name("examples/released_programs");
    assert!(program.exists(), "{} is missing: cargo build --workspace --examples", program.display());
    run_script("use-library", &[program.to_str().unwrap()]);
}

#[test]
#[ignore = "needs root"]
fn xdg_variables_still_locate_volumes_and_the_configuration() {
    let sandbox = Sandbox::new();
    let script = r#"
        export XDG_STATE_HOME="$HOME/state" XDG_CONFIG_HOME="$HOME/config"
        mkdir -p config/nexus
        echo 'options = "noexec"' > config/nexus/config.toml
        nexus-fuse mount m
        grep " $HOME/m .*noexec" /proc/mounts
        nexus-fuse umount m
        test -f state/nexus/default/FORMAT
    "#;
    let ended = as_nobody(&sandbox, "true", script);
    assert_eq!(ended.status, 0, "{ended:?}");
}
