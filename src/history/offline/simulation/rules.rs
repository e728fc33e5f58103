//! Directed tests of the rules of a merge. Member 0 stays online, and member 1 leaves.

use nexus_kernel::Error;

use super::network::Fault;
use super::world::World;
use crate::ConflictKind::{self, BothChanged, ChangedAndDeleted, FileAndDirectory, RenameCycle, TwoRenames};

fn fork(base: &str, zone: &str, branch: &str) -> World {
    let mut world = World::new(&[0, 1]);
    world.run(0, base);
    world.leave(1, &[], 0);
    world.run(0, zone);
    world.run(1, branch);
    world
}

/// Merges, and compares the files and the conflicts. In `files`, `#` stands for the tag of a conflict copy.
#[track_caller]
fn check(mut world: World, files: &str, conflicts: &[ConflictKind]) {
    world.finish();
    assert_eq!(world.tree.render().replace(".conflict-b-2030-01-02", "#"), files);
    assert_eq!(world.conflicts().iter().map(|record| record.kind).collect::<Vec<_>>(), conflicts);
}

#[test]
fn edits_of_different_lines_merge() {
    let base = "put f 1,2,3,";
    check(fork(base, "write f 0 4,", "write f 4 5,"), "f=4,2,5,", &[]);
    check(fork(base, "put t 4,2,3,; mv t f", "put u 1,2,5,; mv u f"), "f=4,2,5,", &[]);
    check(fork(base, "write f 0 4,", "mv f f~; put f 1,2,5,"), "f=4,2,5, f~=1,2,3,", &[]);
}

#[test]
fn the_second_of_two_versions_becomes_a_copy() {
    check(fork("put f.txt 1,", "put f.txt 2,", "put f.txt 3,"), "f#.txt=3, f.txt=2,", &[BothChanged]);
    check(fork("put f 1.2.3.", "write f 0 4.", "write f 4 5."), "f=4.2.3. f#=1.2.5.", &[BothChanged]);
    check(fork("", "mkdir f", "put f 1,"), "f/ f#=1,", &[FileAndDirectory]);
}

#[test]
fn an_edit_or_a_rename_beats_a_delete() {
    let base = "mkdir d; put d/f 1,; put d/g 2,";
    check(fork(base, "rm d", "put d/f 3,"), "d/ d/f=3,", &[ChangedAndDeleted]);
    check(fork(base, "put d/f 3,", "rm d"), "d/ d/f=3,", &[ChangedAndDeleted]);
    check(fork(base, "rm d", "mv d/f f"), "f=1,", &[ChangedAndDeleted]);
}

#[test]
fn an_edit_follows_a_rename() {
    check(fork("mkdir d; put d/f 1,", "mv d e; mv e/f e/g", "put d/f 2,"), "e/ e/g=2,", &[]);
}

#[test]
fn a_save_follows_a_rename_on_either_side() {
    let base = "mkdir d; put f 1,2,3,4,";
    let cases = [
        ("put t 1,2,3,5,; mv t f", "mv f g", "d/ g=1,2,3,5,"),
        ("put t 1,2,3,5,; mv t f", "mv f d/g", "d/ d/g=1,2,3,5,"),
        ("put t 1,2,3,5,; mv t f", "write f 0 6,; mv f g", "d/ g=6,2,3,5,"),
        ("mv f f~; put f 1,2,3,5,", "mv f g", "d/ f~=1,2,3,4, g=1,2,3,5,"),
        ("write f 6 5,", "put u 6,2,3,4,; mv u f; mv f g", "d/ g=6,2,3,5,"),
        ("put t 1,2,3,5,; mv t f", "mv f g; put u 6,2,3,4,; mv u g", "d/ g=6,2,3,5,"),
    ];
    for (edit, rename, files) in cases {
        check(fork(base, edit, rename), files, &[]);
        check(fork(base, rename, edit), files, &[]);
    }
}

#[test]
fn a_save_that_conflicts_with_a_renamed_file_becomes_a_copy() {
    check(fork("put f 1,", "write f 0 2,; mv f g", "put t 3,; mv t f"), "f#=3, g=2,", &[BothChanged]);
    check(fork("put f 1,", "put t 3,; mv t f", "write f 0 2,; mv f g"), "f=3, g#=2,", &[BothChanged]);
}

#[test]
fn a_save_leaves_the_other_hard_links_alone() {
    let world = fork("put f 1,2,3,; ln f g", "write f 0 4,", "put t 1,2,5,; mv t f");
    check(world, "f=4,2,3, f#=1,2,5, g=4,2,3,", &[BothChanged]);
}

#[test]
fn work_on_a_program_goes_on_after_a_merge_of_unknown_outcome() {
    for (script, files) in [("rm f", "g=2,"), ("rm f; put f 3,", "f=3, g=2,"), ("mv f h; write h 0 3,", "g=3, h=3,")] {
        let mut world = fork("put f 1,; chmod f 700; ln f g", "", "write f 0 2,");
        world.merge(1, Some((Fault::Applied, 99)));
        world.run(1, script);
        check(world, files, &[]);
    }
}

#[test]
fn a_repository_that_comes_back_beside_another_is_reported() {
    let repository =
        |dir, head| format!("mkdir {dir}; mkdir {dir}/.git; mkdir {dir}/.git/refs; put {dir}/.git/HEAD {head}");
    let mut world = fork(&repository("d", "1."), &format!("rm d; {}", repository("e", "2.")), "mv d e");
    world.finish();
    assert_eq!(world.conflicts().iter().map(|record| record.kind).collect::<Vec<_>>(), [BothChanged]);
}

#[test]
fn a_new_file_is_not_taken_for_a_save() {
    check(fork("put f 1,", "mv f f.1; put f 2,", "mv f g"), "f=2, f.1=1,", &[TwoRenames]);
    check(fork("put f 1,2,", "rm f; put g 7,8,", "write f 0 3,"), "f=3,2, g=7,8,", &[ChangedAndDeleted]);
}

#[test]
fn the_rename_of_the_zone_stands() {
    check(fork("put f 1,", "mv f g", "mv f h"), "g=1,", &[TwoRenames]);
    check(fork("mkdir d; mkdir e", "mv d e/d", "mv e d/e"), "e/ e/d/", &[RenameCycle]);
}

#[test]
fn new_directories_of_one_name_are_united() {
    check(fork("", "mkdir d; put d/f 1,", "mkdir d; put d/g 2,"), "d/ d/f=1, d/g=2,", &[]);
}

#[test]
fn a_unit_conflicts_as_a_whole() {
    let git = fork("mkdir .git; put .git/f 1,; put .git/g 2,", "put .git/f 3,", "put .git/g 4,");
    check(git, ".git/ .git#/ .git#/f=1, .git#/g=4, .git/f=3, .git/g=2,", &[BothChanged]);
    let database = fork("put app.db 1.", "put app.db 2.", "put app.db-wal 3.");
    check(database, "app#.db=1. app#.db-wal=3. app.db=2.", &[BothChanged]);
}

#[test]
fn a_bare_repository_is_a_unit_also_after_its_base_has_expired() {
    for is_late in [false, true] {
        let base = "mkdir r; mkdir r/objects; mkdir r/refs; put r/HEAD 1,";
        let mut world = fork(base, "put r/refs/a 2,", "put r/refs/b 3,");
        if is_late {
            world.expire();
            world.collect_garbage();
        }
        let copy = "r#/ r#/HEAD=1, r#/objects/ r#/refs/ r#/refs/b=3,";
        check(world, &format!("r/ {copy} r/HEAD=1, r/objects/ r/refs/ r/refs/a=2,"), &[BothChanged]);
    }
}

#[test]
fn a_zone_that_is_a_bare_repository_gets_the_copy_inside() {
    let world = fork("mkdir objects; mkdir refs; put HEAD 1,", "put refs/a 2,", "put refs/b 3,");
    let copy = "repository#/ repository#/HEAD=1, repository#/objects/ repository#/refs/ repository#/refs/b=3,";
    check(world, &format!("HEAD=1, objects/ refs/ refs/a=2, {copy}"), &[BothChanged]);
}

#[test]
fn the_repositories_of_other_programs_are_units() {
    for name in [".hg", ".jj", ".svn"] {
        let world = fork(&format!("mkdir {name}"), &format!("put {name}/a 1,"), &format!("put {name}/b 2,"));
        check(world, &"R/ R#/ R#/b=2, R/a=1,".replace('R', name), &[BothChanged]);
    }
}

#[test]
fn a_file_is_replaced_if_the_member_replaced_it_or_it_is_executable() {
    let base = "put data 1,; put program 2,; chmod program 700; ln program link; put text 3,4,5,";
    let mut world = fork(base, "write text 0 6,", "write data 0 7,; write program 0 8,; put t 3,4,9,; mv t text");
    let before = world.tree.clone();
    world.finish();
    let is_replaced = |path| world.tree.ino(path) != before.ino(path);
    assert_eq!(["data", "program", "text"].map(is_replaced), [false, true, true]);
    assert_eq!(world.tree.ino("link"), world.tree.ino("program"));
    check(world, "data=7, link=8, program=8, text=6,4,9,", &[]);
}

#[test]
fn an_append_in_flight_is_applied_once() {
    for committed in 0..=2 {
        let mut world = World::new(&[0, 1]);
        world.run(0, "put f 1.");
        world.leave(1, &["write f 2 2.", "write f 4 3."], committed);
        check(world, "f=1.2.3.", &[]);
    }
}

#[test]
fn a_save_whose_truncation_was_in_flight_survives_a_restart() {
    for committed in 0..=2 {
        let mut world = World::new(&[0, 1]);
        world.run(0, "put f 1.");
        world.leave(1, &["cut f 0", "write f 0 2."], committed);
        world.run(1, "write f 2 3.");
        world.crash(1);
        world.erase_outcomes(1);
        check(world, "f=2.3.", &[]);
    }
}

#[test]
fn a_merge_with_an_unknown_outcome_is_applied_once() {
    for (fault, after) in
        [Fault::Lost, Fault::Applied, Fault::Late].into_iter().flat_map(|f| (0..5).map(move |n| (f, n)))
    {
        let mut world = fork("put f 1.", "put f 2.", "put f 3.");
        world.merge(1, Some((fault, after)));
        world.crash(1);
        check(world, "f=2. f#=3.", &[BothChanged]);
    }
}

#[test]
fn changes_outlive_their_base() {
    let mut world = fork("mkdir d; put d/f 1,2,; put g 3,", "put d/f 4,", "write d/f 2 5,");
    world.expire();
    world.collect_garbage();
    world.crash(1);
    check(world, "d/ d/f=4, d/f#=1,5, g=3,", &[BothChanged]);
}

#[test]
fn a_unit_stays_whole_when_its_base_expires() {
    let late = |base, zone, branch| {
        let mut world = fork(base, zone, branch);
        world.expire();
        world.collect_garbage();
        world
    };
    check(late("put app.db 1.", "put f 2.", "put app.db-wal 3."), "app.db=1. app.db-wal=3. f=2.", &[]);
    let git = "mkdir .git; put .git/f 1,; put .git/g 2,";
    check(late(git, "put f 3.", "put .git/g 4,"), ".git/ .git/f=1, .git/g=4, f=3.", &[]);
    let both = late(git, "put .git/h 3,", "put .git/g 4,");
    check(both, ".git/ .git#/ .git#/f=1, .git#/g=4, .git/f=1, .git/g=2, .git/h=3,", &[BothChanged]);
}

#[test]
fn a_unit_stays_whole_if_its_first_copy_fails() {
    for writes in [0, 1] {
        let mut world = World::new(&[0, 1]);
        world.run(0, "mkdir .git; put .git/f 1,; put .git/g 2,");
        world.leave(1, &[], 0);
        world.run(0, "put .git/h 3,");
        world.run_with_retry(1, "put .git/g 4,", writes);
        world.expire();
        world.collect_garbage();
        check(world, ".git/ .git#/ .git#/f=1, .git#/g=4, .git/f=1, .git/g=2, .git/h=3,", &[BothChanged]);
    }
}

#[test]
fn a_change_in_flight_that_only_the_zone_refuses_is_merged() {
    for (script, files) in [("write f 2 3.; write g 2 4.", "f=1.3. g=2.4."), ("write f 2 3.; mv f h", "g=2. h=1.3.")] {
        let mut world = World::new(&[0, 1]);
        world.run(0, "put f 1.; put g 2.");
        world.leave_with_refusal(1, script);
        check(world, files, &[]);
    }
}

#[test]
fn a_merge_waits_for_content_whose_sources_do_not_respond() {
    for error in [Error::Io("the writer is off".into()), Error::Remote, Error::Interrupted] {
        let mut world = fork("mkdir d; put d/f 1,", "rm d", "mv d/f f");
        world.expire();
        world.drop_records_of_garbage();
        assert!(!world.merge_during_outage(1, error), "the file is merged without its content");
        check(world, "f=1,", &[ChangedAndDeleted]);
    }
}
