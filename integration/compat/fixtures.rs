//! Data directories that the releases wrote open with every byte and attribute, pass `fsck --deep`, and take changes.

use super::{DIRECTORY, run_script};
use crate::sandbox::{Ended, PROGRAM, Sandbox};

const RELEASES: [&str; 4] = ["de83ad5", "cdc5c94e", "4ab2dbd9", "b860cc86"];
const RELEASES_WITH_SERVICES: [&str; 3] = ["cdc5c94e", "4ab2dbd9", "b860cc86"];
const RELEASES_WITH_PRIVATE_VOLUMES: [&str; 2] = ["4ab2dbd9", "b860cc86"];

/// Shell functions for the scripts below.
const FUNCTIONS: &str = r#"
    nexus() { "$PROGRAM" "$@"; }
    open() { name=$1; shift; nexus mount "./$name.mnt" --data "./$name" -o noatime "$@"; }
    manifest() { python3 "$COMPAT/manifest.py" "$1"; }
    compare() { manifest "$1" | diff -u "$COMPAT/$RELEASE/$FIXTURE.manifest" -; }
    check() {
        nexus fsck --deep "./$1"
        open "$1"
        compare "$1.mnt"
        echo appended >> "$1.mnt/size-4096"
        mkdir "$1.mnt/new"
        rm -r "$1.mnt/many"
        manifest "$1.mnt" > changed
        nexus gc "./$1.mnt"
        nexus umount "./$1.mnt"
        nexus fsck --deep "./$1"
        open "$1"
        manifest "$1.mnt" | diff -u changed -
        nexus umount "./$1.mnt"
    }
    tar --extract --file "$COMPAT/$RELEASE/$FIXTURE.tar.xz"
"#;

fn run(fixture: &str, script: &str) {
    for release in RELEASES {
        let sandbox = Sandbox::new();
        let mut command = sandbox.command(format!("{DIRECTORY}/isolated"));
        command.args(["timeout", "300", "sh", "-euxc", &format!("{FUNCTIONS}{script}")]);
        command.env("PROGRAM", PROGRAM).env("COMPAT", DIRECTORY).env("RELEASE", release).env("FIXTURE", fixture);
        let ended = Ended::of(command.output().unwrap());
        assert_eq!(ended.status, 0, "{release}: {}\n{}", ended.out, ended.err);
    }
}

fn use_service_fixture(name: &str) {
    for release in RELEASES_WITH_SERVICES {
        run_script("use-service-fixtures", &[PROGRAM, &format!("{DIRECTORY}/{release}/{name}.tar.xz")]);
    }
}

#[test]
#[ignore = "needs root"]
fn the_runs_checkpoints_branch_and_preset_of_a_private_volume_work() {
    for release in RELEASES_WITH_PRIVATE_VOLUMES {
        run_script("tracked", &["use", PROGRAM, &format!("{DIRECTORY}/{release}")]);
    }
}

#[test]
#[ignore = "needs root"]
fn the_steps_of_a_timeline_are_shown_and_undone() {
    run_script("steps", &["use_timeline", PROGRAM, &format!("{DIRECTORY}/b860cc86")]);
}

#[test]
#[ignore = "needs root"]
fn held_changes_stay_held_until_they_are_accepted_or_discarded() {
    run_script("steps", &["use_held", PROGRAM, &format!("{DIRECTORY}/b860cc86")]);
}

#[test]
#[ignore = "needs root"]
fn the_members_of_a_zone_with_a_store_open_whole_and_keep_its_backups() {
    run_script("zone-store", &["use_members", PROGRAM, &format!("{DIRECTORY}/b860cc86")]);
}

#[test]
#[ignore = "needs root"]
fn the_newest_and_an_earlier_backup_of_a_zone_restore_whole() {
    run_script("zone-store", &["use_backups", PROGRAM, &format!("{DIRECTORY}/b860cc86")]);
}

#[test]
#[ignore = "needs root"]
fn history_and_the_records_of_all_services_open_whole_and_work() {
    use_service_fixture("services");
}

#[test]
#[ignore = "needs root"]
fn records_in_postgresql_open_whole_and_work() {
    use_service_fixture("postgres");
}

#[test]
#[ignore = "needs root"]
fn the_unsent_changes_of_an_offline_member_arrive() {
    use_service_fixture("eventual");
}

#[test]
#[ignore = "needs root"]
fn a_zone_that_a_large_share_damaged_serves_no_zeros_and_heals() {
    run_script("use-damaged-zone", &[PROGRAM, &format!("{DIRECTORY}/4ab2dbd9/damaged-zone.tar.xz")]);
}

#[test]
#[ignore = "needs root"]
fn a_local_volume_opens_whole() {
    run("local", "check local");
}

#[test]
#[ignore = "needs root"]
fn a_killed_volume_replays_its_log() {
    run("killed", "check killed");
}

#[test]
#[ignore = "needs root"]
fn a_compressed_and_encrypted_store_opens_whole() {
    run("store", "check store");
}

#[test]
#[ignore = "needs root"]
fn a_backup_restores_whole() {
    run(
        "store",
        "rm -r store
        nexus restore file:///var/opt/store.first --data ./restored --store-key file:/var/opt/store.key
        check restored",
    );
}

#[test]
#[ignore = "needs root"]
fn zone_members_with_expired_certificates_open_whole_and_form_a_quorum() {
    run(
        "zone",
        r#"
        nexus fsck --deep ./alice
        nexus fsck --deep ./bob
        open alice --listen 127.0.0.1:7420
        open bob --listen 127.0.0.1:7421
        until [ -e alice.mnt/shared/noise ] && [ -e bob.mnt/shared/noise ]; do sleep 0.05; done
        compare alice.mnt/shared
        compare bob.mnt/shared
        echo new > alice.mnt/shared/new
        test "$(cat bob.mnt/shared/new)" = new
        nexus umount ./bob.mnt
        nexus umount ./alice.mnt
        nexus fsck --deep ./alice
        nexus fsck --deep ./bob
        "#,
    );
}
