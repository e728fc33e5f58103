//! Data directories that the releases wrote open with every byte and attribute, pass `fsck --deep`, and take changes.

use super::{DIRECTORY, run_script};
use crate::sandbox::{Ended, PROGRAM, Sandbox};

/// Every release, from the oldest. Each has all kinds of fixtures that an earlier one has.
const RELEASES: &[&str] = &["de83ad5", "cdc5c94e", "4ab2dbd9", "b860cc86", "20214b5f", "7b596db3"];
const RELEASES_WITH_SERVICES: &[&str] = RELEASES.split_at(1).1;
const RELEASES_WITH_PRIVATE_VOLUMES: &[&str] = RELEASES.split_at(2).1;
const RELEASES_WITH_STEPS: &[&str] = RELEASES.split_at(3).1;
const RELEASES_WITH_ZONE_STORES: &[&str] = RELEASES.split_at(3).1;
/// These have left a takeover, a rewound run and the offline changes of a killed member.
const RELEASES_WITH_UNFINISHED_WORK: &[&str] = RELEASES.split_at(4).1;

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

/// Runs an action of a script on the directory of each release.
fn use_fixture(releases: &[&str], script: &str, action: &str, arguments: &[&str]) {
    for release in releases {
        let directory = format!("{DIRECTORY}/{release}");
        run_script(script, &[&[action, PROGRAM, &directory], arguments].concat());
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
    use_fixture(RELEASES_WITH_PRIVATE_VOLUMES, "tracked", "use", &[]);
}

#[test]
#[ignore = "needs root"]
fn the_steps_of_a_timeline_are_shown_and_undone() {
    use_fixture(RELEASES_WITH_STEPS, "steps", "use_timeline", &[]);
}

#[test]
#[ignore = "needs root"]
fn held_changes_stay_held_until_they_are_accepted_or_discarded() {
    use_fixture(RELEASES_WITH_STEPS, "steps", "use_held", &[]);
}

#[test]
#[ignore = "needs root"]
fn the_members_of_a_zone_with_a_store_open_whole_and_keep_its_backups() {
    use_fixture(RELEASES_WITH_ZONE_STORES, "zone-store", "use_members", &[]);
}

#[test]
#[ignore = "needs root"]
fn the_newest_and_an_earlier_backup_of_a_zone_restore_whole() {
    use_fixture(RELEASES_WITH_ZONE_STORES, "zone-store", "use_backups", &[]);
}

#[test]
#[ignore = "needs root"]
fn a_rewound_run_is_redone() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "steps", "use_rewound", &[]);
}

#[test]
#[ignore = "needs root"]
fn every_kept_backup_of_a_volume_restores_whole() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "backups", "restore_each", &["volume"]);
}

#[test]
#[ignore = "needs root"]
fn every_kept_backup_of_a_zone_restores_whole() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "backups", "restore_each", &["zone"]);
}

#[test]
#[ignore = "needs root"]
fn a_volume_takes_its_store_back_from_a_restore() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "backups", "take_back", &["volume"]);
}

#[test]
#[ignore = "needs root"]
fn a_zone_takes_its_store_back_from_a_restore() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "backups", "take_back", &["zone"]);
}

#[test]
#[ignore = "needs root"]
fn the_offline_changes_of_a_killed_member_merge_as_in_the_release() {
    use_fixture(RELEASES_WITH_UNFINISHED_WORK, "offline", "use", &[]);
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
