//! Which ignore rules a merge reads.

use super::*;

/// Branches `api` in a new directory, changes its `.env` and `code` there, and returns what a merge leaves out.
fn left_out(fixture: &Site, name: &str, around: &str, theirs: &str) -> String {
    let api = fixture.dir(name, &format!("{around}; repo/api/.env=real; repo/api/code=1")).at("repo/api");
    fixture.branch(&api, name).run(&format!(".env=test; code=2; {theirs}"));
    let report = fixture.try_merge(name, &MergeOptions::default()).unwrap();
    assert_eq!((api.read("code"), &report.notes), (b"2".to_vec(), &Vec::new()), "{around}");
    report.left_out.iter().map(|path| path.to_str().unwrap()).collect::<Vec<_>>().join(" ")
}

#[test]
fn rules_apply_up_to_the_top_of_the_repository() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let cases = [
            ["mkdir repo/.git; repo/.gitignore=/api/.env", "", ".env"],
            ["repo/.git/info/exclude=.env", "", ".env"],
            ["repo/.git/info/exclude=.env; repo/.gitignore=!.env", "", ""],
            ["mkdir repo/.git; .gitignore=.env", "", ""],
            ["mkdir repo/.git; mkdir repo/api/.git; repo/.gitignore=.env", "", ""],
            ["repo/.gitignore=.env", "", ""],
            // The branch cannot escape the rules by becoming a repository.
            ["mkdir repo/.git; repo/.gitignore=.env", "mkdir .git", ".env .git"],
            ["m/HEAD=1; m/info/exclude=.env; repo/.git=gitdir:../m", "", ".env"],
            ["m/w/HEAD=1; m/w/commondir=..; m/info/exclude=.env; repo/.git=gitdir:/mnt/case8/m/w", "", ".env"],
        ];
        for (number, [around, theirs, expected]) in cases.into_iter().enumerate() {
            let around = &around.replace("/mnt", fixture.mount_point().to_str().unwrap());
            assert_eq!(left_out(&fixture, &format!("case{number}"), around, theirs), expected, "{around}");
        }
    });
}

#[test]
fn a_branch_of_a_branch_has_the_rules_above_the_first() {
    let fixture = Fixture::new();
    let api = fixture.dir("repo", "mkdir .git; .gitignore=/api/d/.env; api/d/.env=real").at("api");
    let outer = fixture.branch(&api, "outer");
    fixture.branch(&outer.at("d"), "b").run(".env=test");
    assert_eq!(fixture.merge(default()).left_out, [PathBuf::from(".env")]);
}

#[test]
fn rules_that_cannot_be_read_are_reported() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let _sides = fixture.fork(".git/config=[core],excludesFile=/x; .git/index=junk; .gitignore=*.o", "", "a.o=t");
        let notes = fixture.merge(default()).notes.join("\n");
        // Only the client of a server leaves it unread, and a server tracks no directory.
        assert_eq!(notes.contains("\".git/config\" sets core.excludesFile"), kind == Kind::Volume);
        assert!(notes.contains("\".git/index\" is"), "{notes}");
    });
}

#[test]
fn a_second_merge_leaves_out_what_the_first_did_although_that_deleted_the_rule() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("d/.gitignore=.env; d/.env=real; d/a=1", "", "rm d");
        for _ in 0..2 {
            fixture.merge(default());
            assert_eq!(dir.show(), "d/.env=real");
        }
    });
}
