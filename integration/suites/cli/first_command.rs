//! `scripts/mount` as a newcomer runs it: with Rust in their own home, and with or without sudo.

use super::sandbox::{Ended, PROGRAM, Sandbox};

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Runs a function of `first_command.sh`.
#[track_caller]
fn run(case: &str) {
    let sandbox = Sandbox::new();
    let mut command = sandbox.command("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash"]);
    command.args([&format!("{CHECKOUT}/integration/suites/cli/first_command.sh"), CHECKOUT, PROGRAM, case]);
    let ended = Ended::of(command.output().unwrap());
    assert_eq!(ended.status, 0, "{}\n{}", ended.out, ended.err);
}

#[test]
#[ignore = "needs root"]
fn the_user_builds_and_owns_a_new_volume_with_and_without_sudo() {
    run("builds_and_mounts");
}

#[test]
#[ignore = "needs root"]
fn what_is_missing_is_named_before_the_build() {
    run("names_what_is_missing");
}

#[test]
#[ignore = "needs root"]
fn the_installer_loads_and_removes_the_apparmor_profile() {
    run("loads_the_profile");
}

#[test]
#[ignore = "needs root"]
fn an_installed_package_starts_no_service() {
    run("starts_no_service");
}

#[test]
#[ignore = "needs root"]
fn packages_are_installed_once_another_apt_has_finished() {
    run("waits_for_another_apt");
}
