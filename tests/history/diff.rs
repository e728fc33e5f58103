//! What a diff lists, and the text of its patch.

use super::*;

#[test]
fn a_diff_lists_each_kind_of_change_and_no_times() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let dir = fixture.dir("top", "a=1; b=22; c=333; d/x=4; d/y=5; e=6; f=7; g=8; h=9; old/z=0");
        let run = fixture.start_run(dir);
        run.play("a=x; mv b b2; rm c; c2=333; mv d d2; d2/y=x; rm e; symlink a e; chmod 600 f; touch 1 g; save h=9; rm old; new/w=xx");
        fixture.root().run("outside=1");
        let expected = "M:a R:b>b2 R:c>c2 R:d>d2 M:d2/y T:e M:f A:new A:new/w D:old D:old/z";
        assert_eq!(statuses(&run.diff(default()).changes), expected);
        assert_eq!(statuses(&run.diff(only(&["b2", "d/x"])).changes), "A:b2 D:d/x");
    });
}

#[test]
fn two_snapshots_are_compared_in_either_order() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1; b=2");
    fixture.snapshot(&dir, "s1");
    dir.run("mv a c; d/n=3");
    fixture.snapshot(&dir, "s2");
    dir.run("b=later");
    fixture.snapshot(&fixture.dir("other", "b=2; x=44"), "s3");
    let diff = |from: &str, to: &str| {
        let request = DiffRequest { from: from.into(), to: Some(to.into()), filter: default() };
        statuses(&fixture.snapshots().diff(&request).unwrap().changes)
    };
    assert_eq!(diff("s1", "s2"), "R:a>c A:d A:d/n");
    assert_eq!(diff("s2", "s1"), "R:c>a D:d D:d/n");
    assert_eq!(diff("s1", "s1"), "");
    assert_eq!(diff("s1", "s3"), "D:a A:x");
}

#[test]
fn a_patch_has_the_format_of_git() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let theirs = "a=1,2,3,4,five,6,7,8,9; bin=\0\0; mv d e; chmod 755 e/x";
        let (_dir, _branch) = fixture.fork("a=1,2,3,4,5,6,7,8,9; bin=\0; d/x=1", "", theirs);
        let diff = fixture.diff("b", default());
        assert_eq!(diff.line_counts, [Some((1, 1)), None, Some((0, 0)), Some((0, 0))]);
        let expected = "diff --git a/a b/a\n--- a/a\n+++ b/a\n@@ -2,7 +2,7 @@\n 2\n 3\n 4\n-5\n+five\n 6\n 7\n 8\n\
                    # changed binary or large file: bin\n\
                    diff --git a/d/x b/e/x\nold mode 100644\nnew mode 100755\nrename from d/x\nrename to e/x\n";
        assert_eq!(lossy(&diff.patch), expected);
    });
}

#[test]
fn a_deep_tree_does_not_overflow_the_stack() {
    let fixture = Fixture::new();
    let top = fixture.dir("top", "");
    let bottom = (0..1500).fold(top.at(""), |dir, _| {
        dir.run("mkdir d");
        dir.at("d")
    });
    fixture.snapshot(&top, "s");
    bottom.run("a=1");
    assert_eq!(fixture.diff("s", all()).changes.len(), 1);
    fixture.restore("s", None);
    assert_eq!(bottom.show(), "");
}
