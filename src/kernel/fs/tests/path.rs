//! Tests of the path walk.

use super::*;
use crate::error::Error;
use crate::vfs::{Follow, RequestContext, walk};

fn find(rig: &Rig, path: &str, follow: Follow) -> crate::Result<FileId> {
    walk(&rig.fs, &RequestContext::ROOT, ROOT, path.as_bytes(), follow).map(|found| found.id())
}

fn link(rig: &Rig, parent: FileId, name: &str, target: &str) -> FileId {
    rig.make(parent, name, NewKind::Symlink(target.into())).unwrap().node
}

/// As in Linux.
const MAX_LINKS_FOLLOWED: usize = 40;

#[test]
fn paths_resolve_through_directories_and_symlinks() {
    let rig = Rig::plain();
    let a = rig.dir(ROOT, "a");
    let b = rig.dir(a, "b");
    let f = rig.file(b, "f");
    let up = link(&rig, b, "up", "../..");
    link(&rig, ROOT, "abs", "/a/b");
    link(&rig, ROOT, "dangling", "nowhere");
    let resolve = |path: &str| find(&rig, path, Follow::All);
    for path in ["/", "//", ".", "..", "/../..", "a/..", "/a/b/up", "a/b/up/"] {
        assert_eq!(resolve(path), Ok(ROOT), "{path:?}");
    }
    for path in ["a/b/f", "/a//b/./f", "abs/f", "a/b/up/abs/f", "/abs/up/a/b/../b/f"] {
        assert_eq!(resolve(path), Ok(f), "{path:?}");
    }
    assert_eq!(find(&rig, "a/b/up", Follow::ExceptLast), Ok(up));
    assert_eq!(find(&rig, "a/b/up/", Follow::ExceptLast), Ok(ROOT), "a trailing slash follows");
    assert_eq!(resolve("a/b/f/"), Err(Error::NotDirectory));
    assert_eq!(resolve("a/b/f/x"), Err(Error::NotDirectory));
    assert_eq!(resolve("a/x/f"), Err(Error::NotFound));
    assert_eq!(resolve("dangling"), Err(Error::NotFound));
    assert_eq!(resolve(&"x/".repeat(2049)), Err(Error::NameTooLong));
    assert_eq!(find(&rig, "abs/f", Follow::Never), Err(Error::NotDirectory));
}

#[test]
fn symlink_loops_are_detected() {
    let rig = Rig::plain();
    link(&rig, ROOT, "me", "me");
    assert_eq!(find(&rig, "me", Follow::All), Err(Error::LinkLoop));
    assert_eq!(Error::LinkLoop.errno() as i32, 40);
    let file = rig.file(ROOT, "l0");
    for n in 1..=MAX_LINKS_FOLLOWED + 1 {
        link(&rig, ROOT, &format!("l{n}"), &format!("l{}", n - 1));
    }
    let resolve = |n: usize| find(&rig, &format!("l{n}"), Follow::All);
    assert_eq!(resolve(MAX_LINKS_FOLLOWED), Ok(file));
    assert_eq!(resolve(MAX_LINKS_FOLLOWED + 1), Err(Error::LinkLoop));
}
