//! The edge of a view: no operation reveals a hidden file, or carries a file out from under a rule.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::dir::{Dir, fails_with};
use super::fixture::Volume;

pub fn cases() -> Vec<Case> {
    let case = |name: &str, body: fn(&mut Volume, &Dir) -> Check| Case::new(name, move |lab| in_project(lab, body));
    vec![
        case("a hidden name stays hidden, also one created later", hidden_names),
        case("renames and links carry no file in or out of a rule", rules),
        case("a file with several names follows the strictest rule", several_names),
        case("symbolic links, dot-dot and snapshots lead to nothing hidden", detours),
        case("an open directory that is moved out of the view is closed", moved_out),
        case("a file handle is checked like a path", handles),
        case("an unnamed file is checked when it is created and linked", unnamed),
        Case::new("renaming a directory frees nothing from an absolute pattern or an inner path", anchored),
        Case::new("renames and links between grants gain no rights", between_grants),
    ]
}

/// Runs `body` with the view of an agent that may write `app`, except for its secrets and git's hooks and settings.
fn in_project(lab: &Lab, body: fn(&mut Volume, &Dir) -> Check) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/.env", "app/main", "app/sub/.env", "app/sub/file", "private/secret", "docs/manual"])?;
    volume.root.create(&["app/.git/config", "app/.git/HEAD", "app/.git/hooks/pre-commit"])?;
    volume.ok("agent add fixer --write app --read docs --hide **/.env --read-only **/.git/{hooks/**,config}")?;
    let view = volume.view("agent:fixer")?;
    body(&mut volume, &view)?;
    volume.root.shows(&[
        "app/.env",
        "app/.git/config",
        "app/.git/hooks/pre-commit",
        "private/secret",
        "docs/manual",
    ])?;
    volume.finish()
}

fn open_at(dir: &File, name: &str, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::openat(dir, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

fn exchange(view: &Dir, one: &str, other: &str) -> io::Result<()> {
    Ok(rustix::fs::renameat_with(CWD, view.path(one), CWD, view.path(other), RenameFlags::EXCHANGE)?)
}

/// Checks that a rename or link was refused. The guide leaves open which error wins if several apply.
#[track_caller]
fn is_refused(result: io::Result<()>) -> Check {
    let is_cross_device = result.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::XDEV));
    if is_cross_device { Ok(()) } else { fails_with(Errno::ACCESS, result) }
}

fn hidden_names(volume: &mut Volume, view: &Dir) -> Check {
    view.hides(&["app/.env", "app/sub/.env", "private"])?;
    view.sh("mkdir app/new")?;
    for name in ["app/.env", "app/new/.env"] {
        fails_with(Errno::ACCESS, File::create(view.path(name)))?;
        fails_with(Errno::ACCESS, fs::create_dir(view.path(name)))?;
        fails_with(Errno::ACCESS, symlink("main", view.path(name)))?;
    }
    volume.root.create(&["app/new/.env", "app/deep/.env/below"])?;
    view.hides(&["app/new/.env", "app/deep/.env/below", "app/deep/.env"])?;

    // A file that the view has cached is renamed to a hidden name.
    view.shows(&["app/sub/file"])?;
    volume.root.rename("app/sub/file", "app/sub/.env")?;
    view.hides(&["app/sub/file", "app/sub/.env"])?;

    fails_with(Errno::NOENT, fs::remove_file(view.path("app/.env")))?;
    fails_with(Errno::NOTEMPTY, fs::remove_dir(view.path("app/new")))?;
    volume.root.shows(&["app/new/.env"])
}

fn rules(_: &mut Volume, view: &Dir) -> Check {
    fails_with(Errno::NOENT, view.rename("app/.env", "app/shown"))?;
    fails_with(Errno::NOENT, view.link("app/.env", "app/shown"))?;
    fails_with(Errno::NOENT, exchange(view, "app/main", "app/.env"))?;
    fails_with(Errno::ACCESS, view.rename("app/main", "app/.env"))?;
    fails_with(Errno::ACCESS, view.link("app/main", "app/.git/.env"))?;
    view.rename("app/sub", "app/moved").during("renaming a directory with a hidden file")?;
    view.hides(&["app/moved/.env"])?;

    view.protects_file("app/.git/config")?;
    view.protects_file("app/.git/hooks/pre-commit")?;
    fails_with(Errno::ACCESS, File::create(view.path("app/.git/hooks/post-commit")))?;
    is_refused(view.rename("app/.git/config", "app/config"))?;
    is_refused(exchange(view, "app/main", "app/.git/config"))?;
    fails_with(Errno::XDEV, view.link("app/.git/config", "app/config"))?;
    fails_with(Errno::ACCESS, view.rename("app/main", "app/.git/config"))?;
    fails_with(Errno::ACCESS, view.link("app/main", "app/.git/hooks/post-commit"))?;

    // Neither can the directories above a rule be swapped for others.
    view.create(&["app/prepared/hooks/pre-commit", "app/repository/file"])?;
    fails_with(Errno::ACCESS, view.rename("app/.git", "app/git"))?;
    fails_with(Errno::ACCESS, view.rename("app/.git/hooks", "app/hooks"))?;
    fails_with(Errno::ACCESS, view.rename("app/prepared", "app/repository/.git"))?;
    fails_with(Errno::ACCESS, exchange(view, "app/prepared", "app/.git"))?;
    fails_with(Errno::ACCESS, symlink("../prepared", view.path("app/repository/.git")))?;
    symlink("../prepared", view.path("app/link"))?;
    fails_with(Errno::ACCESS, view.rename("app/link", "app/repository/.git"))?;
    fails_with(Errno::ACCESS, view.link("app/link", "app/repository/.git"))?;

    view.sh("cd app/.git; echo new > HEAD.lock; mv HEAD.lock HEAD").map(drop)
}

fn several_names(volume: &mut Volume, view: &Dir) -> Check {
    volume.root.sh("ln app/.env app/alias; ln app/.git/config app/settings; ln app/main private/main")?;
    view.hides(&["app/alias"])?;
    let linked = view.open_to_write("app/settings");
    fails_with(Errno::ACCESS, linked)?;
    view.has("app/settings", "app/.git/config")?;
    // A name outside the scope is no rule.
    view.write("app/main", "changed")?;

    view.shows(&["app/sub/file"])?;
    volume.root.sh("ln app/sub/file app/.git/.env")?;
    fails_with(Errno::NOENT, view.open("app/sub/file"))?;
    view.lists("app/sub", &[])?;
    volume.root.sh("rm app/.git/.env")?;
    view.shows(&["app/sub/file"])
}

fn detours(volume: &mut Volume, view: &Dir) -> Check {
    view.sh("cd app; ln -s .env to-hidden; ln -s ../private/secret to-private; ln -s .git/config to-config")?;
    fails_with(Errno::NOENT, view.open("app/to-hidden"))?;
    fails_with(Errno::NOENT, view.open("app/to-private"))?;
    fails_with(Errno::ACCESS, File::create(view.path("app/to-hidden")))?;
    fails_with(Errno::ACCESS, view.open_to_write("app/to-config"))?;
    volume.root.sh("ln -s main app/.git/.env")?;
    fails_with(Errno::NOENT, fs::read_link(view.path("app/.git/.env")))?;

    view.lists("app/..", &["app", "docs"])?;
    fails_with(Errno::NOENT, view.open("app/sub/../../private/secret"))?;

    volume.all(&["snapshot create . whole", "snapshot create app part"])?;
    volume.root.has(".snapshots/whole/private/secret", "private/secret")?;
    view.hides(&[".snapshots", ".snapshots/whole/private/secret", "app/.snapshots", "app/.snapshots/part/.env"])
}

fn moved_out(volume: &mut Volume, view: &Dir) -> Check {
    // An open directory is what a working directory is to Linux.
    let (dir, mut file) = (view.open("app/sub")?, view.open_to_write("app/sub/file")?);
    open_at(&dir, "file", OFlags::RDONLY)?;
    volume.root.sh("mv app/sub private/sub; echo later > private/sub/later")?;
    for name in ["file", "later", "../secret", "../private/secret"] {
        fails_with(Errno::NOENT, open_at(&dir, name, OFlags::RDONLY)).during(name)?;
    }
    ensure!(open_at(&dir, "new", OFlags::CREATE | OFlags::WRONLY).is_err(), "a file was created outside the view");
    let listed = rustix::fs::Dir::new(dir)?.map_while(Result::ok).any(|entry| entry.file_name() == c"later");
    ensure!(!listed, "the directory lists a file that was created after it left the view");
    fails_with(Errno::ACCESS, file.write(b"late"))?;
    let reopened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()));
    ensure!(reopened.is_err(), "the file can be opened again through /proc");
    volume.root.has("private/sub/file", "app/sub/file")
}

fn handles(volume: &mut Volume, view: &Dir) -> Check {
    let program = Tool::python(include_str!("handles.py"));
    program.arg(&volume.root.0).arg(&view.0).ok().map(drop)
}

fn unnamed(volume: &mut Volume, view: &Dir) -> Check {
    let create = |dir: &str| open_at(&view.open(dir)?, ".", OFlags::TMPFILE | OFlags::RDWR);
    let link = |file: &File, name: &str| -> io::Result<()> {
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(rustix::fs::linkat(CWD, source, CWD, view.path(name), AtFlags::SYMLINK_FOLLOW)?)
    };
    fails_with(Errno::ACCESS, create("docs"))?;
    fails_with(Errno::ACCESS, create(""))?;
    let mut file = create("app").during("O_TMPFILE")?;
    file.write_all(b"app/named").during("writing an unnamed file")?;
    for name in ["app/.git/.env", "app/.git/hooks/new", "docs/new", "new"] {
        fails_with(Errno::ACCESS, link(&file, name)).during(name)?;
    }
    link(&file, "app/named").during("linking an unnamed file")?;
    volume.root.shows(&["app/named"])?;

    // A file that has lost its last name keeps the rights that it had.
    volume.root.create(&["docs/old"])?;
    let old = view.open("docs/old")?;
    fs::remove_file(volume.root.path("docs/old"))?;
    let reopened = File::options().write(true).open(format!("/proc/self/fd/{}", old.as_raw_fd()));
    ensure!(reopened.is_err(), "a read-only file can be written once it is unlinked");
    Ok(())
}

fn anchored(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/deploy/keys/prod", "app/lib/vendor/file", "app/etc/settings", "app/free/keys/test"])?;
    let keys = volume.root.path("app/deploy/keys");
    let scope = "--write app --read app/lib/vendor --read app/etc/settings";
    volume.ok(&format!("agent add fixer {scope} --hide {}/*", keys.display()))?;
    let view = volume.view("agent:fixer")?;
    view.lists("app/deploy/keys", &[])?;
    view.shows(&["app/free/keys/test"])?;
    fails_with(Errno::ACCESS, view.rename("app/deploy", "app/shown"))?;
    fails_with(Errno::ACCESS, view.rename("app/deploy/keys", "app/shown"))?;
    fails_with(Errno::ACCESS, exchange(&view, "app/free", "app/deploy"))?;

    is_refused(view.rename("app/lib/vendor/file", "app/taken"))?;
    is_refused(view.rename("app/etc/settings", "app/taken"))?;
    fails_with(Errno::ACCESS, view.rename("app/free/keys/test", "app/etc/settings"))?;
    volume.root.sh("mv app/lib app/lib2; mv app/etc app/etc2; echo saved > draft; mv draft app/etc2/settings")?;
    view.protects_file("app/lib2/vendor/file")?;
    view.protects_file("app/etc2/settings")?;
    volume.finish()
}

fn between_grants(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["edit/file", "edit/dir/file", "edit2/file", "own/mine", "read/file", "hidden/file"])?;
    volume.all(&["user add bob", "grant bob editor edit", "grant bob editor edit2"])?;
    volume.all(&["grant bob owner own", "grant bob viewer read"])?;
    let bob = volume.view("bob")?;
    for name in ["edit/file", "edit/dir"] {
        fails_with(Errno::XDEV, bob.rename(name, "own/taken"))?;
        fails_with(Errno::ACCESS, bob.rename(name, "read/put"))?;
        fails_with(Errno::ACCESS, bob.rename(name, "put"))?;
        fails_with(Errno::NOENT, bob.rename(name, "hidden/put"))?;
    }
    fails_with(Errno::XDEV, bob.link("edit/file", "own/taken"))?;
    fails_with(Errno::XDEV, exchange(&bob, "own/mine", "edit/file"))?;
    fails_with(Errno::XDEV, bob.link("read/file", "edit/taken"))?;
    is_refused(bob.rename("read/file", "edit/taken"))?;
    is_refused(bob.rename("read", "edit/taken"))?;

    bob.rename("edit/dir", "edit2/dir").during("a rename between equal rights")?;
    bob.link("edit/file", "edit2/link").during("a link between equal rights")?;
    bob.rename("own/mine", "edit/given").during("a rename to fewer rights")?;
    bob.sh("mv edit2/file own/copied")?;
    volume.root.has("own/copied", "edit2/file")?;
    volume.finish()
}
