//! Compatibility with release de83ad5: its data directories open, and its output keeps every key.
//!
//! The files in `de83ad5/` were recorded from that release and are never edited. See docs/reference/compatibility.md.

mod fixtures;

use std::collections::BTreeSet;

use crate::ordinary_user::as_nobody;
use crate::sandbox::{Ended, PROGRAM, Sandbox};

/// The directory of this module.
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/compat");

#[test]
fn every_json_key_and_metric_is_still_reported() {
    let sandbox = Sandbox::new();
    let mut command = sandbox.command("timeout");
    command.args(["300", &format!("{DIRECTORY}/list-output"), PROGRAM]);
    let ended = Ended::of(command.output().unwrap());
    assert_eq!(ended.status, 0, "{}", ended.err);
    let reported: BTreeSet<&str> = ended.out.lines().collect();
    let missing: Vec<_> = include_str!("de83ad5/output.txt").lines().filter(|key| !reported.contains(key)).collect();
    assert!(missing.is_empty(), "no longer reported: {missing:#?}");
}

#[test]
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
