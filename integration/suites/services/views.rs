//! What a view shows and allows, and how it works with the other mounts.

use std::fs;
use std::io::Write;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};
use rustix::io::Errno;

use super::dir::{Dir, fails_with};
use super::fixture::Volume;
use crate::mounts::{COHERENCE, LOCKS, as_ordinary_user, run_pair};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a view shows what is granted and bare ancestors", granted),
        Case::new("grants follow renames", renamed),
        Case::new("a revocation stops opens and writes on open files", revoked),
        Case::new("a listing skips thousands of hidden entries", long_listing),
        Case::new("a view and the owner's mount are coherent and share locks", coherent),
        Case::new("a zone inherits rights, and share carries grants and scopes into it", zone).heavy(),
        Case::new("the owner's commands work on what a view hides or denies", owners_commands),
        Case::new("an attached bucket inherits rights and rules", bucket),
        Case::new("an ordinary user mounts a view", ordinary_user),
    ]
}

fn granted(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&[
        "a/b/write/file",
        "a/b/read/file",
        "a/b/other/file",
        "a/one",
        "a/two",
        "public/file",
        "top",
    ])?;
    volume.root.sh("setfattr -n user.note -v private a")?;
    volume.all(&["user add bob", "user add eve"])?;
    let (bob, eve) = (volume.view("bob")?, volume.view("eve")?);
    bob.lists("", &[])?;
    bob.hides(&["a/one", "a"])?;

    volume.all(&["grant bob editor a/b/write", "grant bob viewer a/b/read", "grant bob viewer a/one"])?;
    volume.ok("grant user:* viewer public")?;
    bob.lists("", &["a", "public"])?;
    bob.lists("a", &["b", "one"])?;
    bob.lists("a/b", &["read", "write"])?;
    bob.hides(&["top", "a/two", "a/b/other", "a/b/other/file"])?;
    eve.lists("", &["public"])?;
    ["a/one", "a/b/read/file", "public/file"].into_iter().try_for_each(|name| bob.protects_file(name))?;
    ["", "a", "a/b", "a/b/read"].into_iter().try_for_each(|name| bob.protects_dir(name))?;
    ensure!(!bob.sh("getfattr -d a || true")?.contains("private"), "a bare directory shows its attributes");
    fails_with(Errno::NOENT, fs::remove_file(bob.path("a/two")))?;
    bob.sh("cd a/b/write; mkdir dir; echo new > dir/new; mv file dir; chmod 600 dir/file; rm dir/new")?;
    volume.root.lists("a/b/write/dir", &["file"])?;

    // Mode bits apply as well.
    let as_nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
    bob.sh(&format!("{as_nobody} cat a/one; ! {as_nobody} cat a/b/write/dir/file"))?;

    let part = volume.view("bob -o subdir=a/b,ro")?;
    part.lists("", &["read", "write"])?;
    fails_with(Errno::ROFS, part.open_to_write("write/dir/file"))?;
    volume.finish()
}

fn renamed(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["old/team/file", "new/secret", "single"])?;
    volume.all(&["user add bob", "grant bob editor old/team", "grant bob viewer single"])?;
    let bob = volume.view("bob")?;
    bob.lists("", &["old", "single"])?;
    volume.root.sh("mv old/team new/moved; mkdir old/team; echo other > old/team/file")?;
    bob.lists("", &["new", "single"])?;
    bob.has("new/moved/file", "old/team/file")?;
    bob.hides(&["old/team/file", "old", "new/secret"])?;

    // Nothing that is created later inherits the grant of a file that is gone.
    volume.root.sh("echo saved > draft; mv draft single; rm -r new/moved; mkdir new/moved; touch new/{1..20}")?;
    bob.lists("", &[])?;
    volume.finish()
}

fn revoked(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["team/file"])?;
    volume.ok("user add bob")?;
    let bob = volume.view("bob")?;
    let ways: [(&[&str], &str); 4] = [
        (&["grant bob editor team"], "revoke bob team"),
        (&["group add staff bob", "grant group:staff editor team"], "group remove staff bob"),
        (&["group add staff bob"], "group rm staff"),
        (&["grant bob owner team"], "user rm bob"),
    ];
    for (give, take) in ways {
        volume.all(give)?;
        let mut file = bob.open_to_write("team/file").during(format!("before {take}"))?;
        file.write_all(b"team")?;
        volume.ok(take)?;
        fails_with(Errno::ACCESS, file.write(b"late")).during(take)?;
        fails_with(Errno::ACCESS, file.set_len(0)).during(take)?;
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fails_with(Errno::ACCESS, fallocate(&file, punch, 0, 4).map_err(Into::into)).during(take)?;
        let copied = copy_file_range(&file, Some(&mut 0), &file, Some(&mut 5), 4);
        fails_with(Errno::ACCESS, copied.map_err(Into::into)).during(take)?;
        ensure!(bob.open("team/file").is_err(), "the file can be opened after {take}");
        volume.root.shows(&["team/file"])?;
    }
    volume.ok("user add bob")?;
    ensure!(bob.open("team/file").is_err(), "a new user has the grants of a removed one");

    volume.all(&["user add eve", "grant eve viewer team", "grant eve editor team"])?;
    let eve = volume.view("eve")?;
    eve.open_to_write("team/file")?;
    volume.ok("revoke eve editor team")?;
    eve.protects_file("team/file")?;
    volume.finish()
}

fn long_listing(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.sh("mkdir dir; cd dir; touch {1..3000}.key first last")?;
    volume.all(&["user add bob", "grant bob viewer dir/1500.key", "agent add lister --read dir --hide *.key"])?;
    volume.view("bob")?.lists("dir", &["1500.key"])?;
    volume.view("agent:lister")?.lists("dir", &["first", "last"])?;
    // This one needs several replies.
    volume.ok("agent add half --read dir --hide *[13579].key")?;
    let mut even: Vec<String> = (1..=1500).map(|number| format!("{}.key", 2 * number)).collect();
    even.extend(["first".to_owned(), "last".to_owned()]);
    even.sort();
    volume.view("agent:half")?.lists("dir", &even.iter().map(String::as_str).collect::<Vec<_>>())?;
    volume.finish()
}

fn coherent(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    fs::create_dir(volume.root.path("team"))?;
    volume.all(&["user add bob", "grant bob editor team"])?;
    let (owner, view) = (volume.root.path("team"), volume.view("bob")?.path("team"));
    for (program, test) in [(COHERENCE, "changes"), (COHERENCE, "unlinked"), (LOCKS, "conflicts")] {
        for (direction, one, other) in [("in", &owner, &view), ("out", &view, &owner)] {
            let name = format!("{test}-{direction}");
            fs::create_dir(one.join(&name))?;
            run_pair(program, test, (&one.join(&name), &other.join(&name)))?;
        }
    }
    volume.finish()
}

fn zone(lab: &Lab) -> Check {
    let address = ports::address()?;
    let mut volume = Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    volume.root.create(&["team/zone/inner/file", "team/zone/other", "team/zone/zone.key", "private/zone/file"])?;
    volume.ok("share private/zone")?;
    volume.all(&["user add bob", "user add eve", "user add ann", "grant bob editor team"])?;
    volume.all(&["grant eve viewer team/zone/inner", "grant ann editor team/zone"])?;
    volume.ok("agent add helper --for bob --read team --hide *.key")?;
    volume.ok("agent add inside --for bob --write team/zone/inner")?;
    let (bob, eve, ann) = (volume.view("bob")?, volume.view("eve")?, volume.view("ann")?);
    let (helper, inside) = (volume.view("agent:helper")?, volume.view("agent:inside")?);
    eve.shows(&["team/zone/inner/file"])?;
    volume.ok("share team/zone")?;

    bob.hides(&["private/zone/file", "private"])?;
    bob.create(&["team/zone/by-bob"])?;
    ann.create(&["team/zone/by-ann"])?;
    inside.create(&["team/zone/inner/by-agent"])?;
    volume.root.shows(&["team/zone/by-bob", "team/zone/by-ann", "team/zone/inner/by-agent"])?;
    volume.logged("--user bob --op create", &["user:bob create team/zone/by-bob"])?;
    eve.lists("team/zone", &["inner"])?;
    eve.protects_file("team/zone/inner/file")?;
    helper.hides(&["team/zone/zone.key"])?;
    helper.protects_file("team/zone/other")?;

    volume.all(&["revoke bob team", "revoke eve team/zone/inner"])?;
    bob.hides(&["team/zone/other"])?;
    eve.lists("", &[])?;
    volume.finish()
}

fn owners_commands(lab: &Lab) -> Check {
    let address = ports::address()?;
    let mut volume = Volume::with(lab, |mount| mount.with_arguments(&["--listen", &address]))?;
    volume.root.create(&["private/file", "shared/file"])?;
    volume.all(&["user add bob", "agent add stopped --write private"])?;
    volume.view("bob")?;
    volume.view("agent:stopped")?;
    volume.all(&[
        "agent suspend stopped",
        "status .",
        "flush",
        "du --cached private",
        "snapshot create private saved",
    ])?;
    volume.root.write("private/file", "changed")?;
    volume.all(&["snapshot restore saved", "share shared"])?;
    volume.root.shows(&["private/file", "shared/file"])?;
    volume.finish()
}

fn bucket(lab: &Lab) -> Check {
    let outside = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &outside)?;
    Dir(server.dir().join("bucket/shared")).create(&["dir/object", "object", "object.key"])?;
    let mut volume = Volume::with(lab, |mount| server.credentials(mount))?;
    volume.root.sh("mkdir -p team/bucket")?;
    volume.all(&["user add bob", "grant bob editor team", "agent add helper --for bob --read team --hide *.key"])?;
    volume.ok(&format!("attach --endpoint {} {} team/bucket", server.endpoint(), server.url("shared")))?;
    let (bob, helper) = (volume.view("bob")?, volume.view("agent:helper")?);

    bob.create(&["team/bucket/by-bob"])?;
    volume.root.shows(&["team/bucket/by-bob"])?;
    volume.logged("--user bob --op create", &["user:bob create team/bucket/by-bob"])?;
    helper.lists("team/bucket", &["by-bob", "dir", "object"])?;
    helper.lists("team/bucket/dir", &["object"])?;
    helper.has("team/bucket/dir/object", "dir/object")?;
    helper.hides(&["team/bucket/object.key"])?;
    helper.protects_file("team/bucket/object")?;
    helper.protects_dir("team/bucket")?;
    volume.ok("revoke bob team")?;
    bob.hides(&["team/bucket/object"])?;
    volume.finish()
}

fn ordinary_user(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "user")?;
    as_ordinary_user(lab, &scratch).args(["bash", "-c", include_str!("ordinary_user.sh")]).timeout_s(120).run()?.check()
}
