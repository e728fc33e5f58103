//! Compatibility with the releases: the data of each opens, and the last one's output and Rust programs are kept.
//!
//! The directories with the names of commits were recorded from them, and are never edited. See
//! docs/reference/compatibility.md.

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

/// Checks that `output` has every line of one of the last release's listings.
fn assert_reports(output: &str, listing: &str) {
    let recorded = std::fs::read_to_string(format!("{DIRECTORY}/7b596db3/{listing}")).unwrap();
    let reported: BTreeSet<&str> = output.lines().collect();
    let missing: Vec<_> = recorded.lines().filter(|key| !reported.contains(key)).collect();
    assert!(missing.is_empty(), "no longer reported: {missing:#?}");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_and_metric_is_still_reported() {
    assert_reports(&run_script("list-output", &[PROGRAM]), "output.txt");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_metric_and_mcp_tool_of_the_services_is_still_reported() {
    assert_reports(&run_script("list-service-output", &[PROGRAM, PROGRAM]), "service-output.txt");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_of_runs_and_every_built_in_preset_is_still_reported() {
    assert_reports(&run_script("tracked", &["list", PROGRAM]), "run-output.txt");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_of_steps_and_held_changes_is_still_reported() {
    assert_reports(&run_script("steps", &["list", PROGRAM]), "steps-output.txt");
}

#[test]
#[ignore = "needs root"]
fn every_json_key_and_metric_of_a_zone_with_a_store_is_still_reported() {
    assert_reports(&run_script("zone-store", &["list", PROGRAM]), "zone-store-output.txt");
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
