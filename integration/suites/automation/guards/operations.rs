//! Which operations reach which guards.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, XattrFlags};

use super::{add, add_rule, last_denial, vetoed};
use crate::services::dir::Dir;
use crate::services::fixture::{Volume, refuses};

fn exchange(view: &Dir, one: &str, other: &str) -> io::Result<()> {
    Ok(rustix::fs::renameat_with(CWD, view.path(one), CWD, view.path(other), RenameFlags::EXCHANGE)?)
}

fn open(view: &Dir, name: &str, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(view.path(name), flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

pub fn every_way(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    let guarded = ["app/new/old.exe", "app/up/keep/sub/a.key", "app/up/fixed/f", "app/sealed/f", "app/still/f"];
    volume.root.create(&guarded)?;
    volume.root.create(&["app/free", "app/pack/deep/b.exe", "app/up/keep/plain/x"])?;
    volume.root.sh("mkdir app/up/keep/empty.key; ln app/sealed/f app/alias; ln app/up/fixed/f app/twin")?;
    volume.ok("agent add fixer --write app")?;
    let view = volume.view("agent:fixer")?;
    view.shows(&guarded)?;

    add_rule(&volume, "create --on pre-create --path app/new", "name.endsWith('.exe')")?;
    vetoed(File::create(view.path("app/new/a.exe")))?;
    last_denial(&volume, &["agent:fixer denied app/new/a.exe", "pre-create hook create", "name.endsWith"])?;
    vetoed(fs::create_dir(view.path("app/new/a.exe")))?;
    vetoed(symlink("x", view.path("app/new/a.exe")))?;
    vetoed(rustix::fs::mknodat(CWD, view.path("app/new/a.exe"), FileType::Fifo, Mode::RUSR, 0).map_err(Into::into))?;
    vetoed(view.link("app/free", "app/new/a.exe"))?;
    vetoed(view.rename("app/free", "app/new/a.exe"))?;
    vetoed(view.rename("app/pack", "app/new/pack"))?;
    vetoed(exchange(&view, "app/new/old.exe", "app/free"))?;
    let unnamed = open(&view, "app/new", OFlags::TMPFILE | OFlags::RDWR)?;
    let by_descriptor = format!("/proc/self/fd/{}", unnamed.as_raw_fd());
    let linked = rustix::fs::linkat(CWD, by_descriptor, CWD, view.path("app/new/a.exe"), AtFlags::SYMLINK_FOLLOW);
    vetoed(linked.map_err(Into::into))?;
    drop(unnamed);
    open(&view, "app/new/old.exe", OFlags::CREATE | OFlags::WRONLY).during("open an existing file")?;
    view.create(&["app/new/a.txt", "app/a.exe"])?;

    add_rule(&volume, "delete --on pre-delete --path app/up/keep/**/*.key", "true")?;
    vetoed(fs::remove_file(view.path("app/up/keep/sub/a.key")))?;
    vetoed(fs::remove_dir(view.path("app/up/keep/empty.key")))?;
    vetoed(view.rename("app/up/keep/sub/a.key", "app/a"))?;
    vetoed(view.rename("app/free", "app/up/keep/sub/a.key"))?;
    vetoed(exchange(&view, "app/free", "app/up/keep/sub/a.key"))?;
    vetoed(view.rename("app/up", "app/aside"))?;
    view.rename("app/up/keep/plain", "app/plain")?;
    volume.ok("hook rm delete")?;
    view.rename("app/up/keep/empty.key", "app/empty")?;

    add_rule(&volume, "attributes --on pre-setattr --path app/up/fixed", "true")?;
    for name in ["app/up/fixed/f", "app/twin"] {
        vetoed(fs::set_permissions(view.path(name), PermissionsExt::from_mode(0o600)))?;
        vetoed(view.open(name)?.set_modified(std::time::UNIX_EPOCH))?;
        vetoed(view.open_to_write(name)?.set_len(1))?;
        vetoed(open(&view, name, OFlags::WRONLY | OFlags::TRUNC))?;
        vetoed(rustix::fs::setxattr(view.path(name), "user.a", b"", XattrFlags::empty()).map_err(Into::into))?;
    }
    rustix::fs::setxattr(volume.root.path("app/twin"), "user.b", b"", XattrFlags::empty())?;
    vetoed(rustix::fs::removexattr(view.path("app/twin"), "user.b").map_err(Into::into))?;
    vetoed(view.rename("app/up", "app/aside"))?;
    view.rename("app/up/fixed/f", "app/up/fixed/g").and_then(|()| view.rename("app/up/fixed/g", "app/up/fixed/f"))?;

    add_rule(&volume, "open --on pre-open --path app/sealed", "write")?;
    for name in ["app/sealed/f", "app/alias"] {
        vetoed(view.open_to_write(name))?;
        vetoed(open(&view, name, OFlags::RDONLY | OFlags::TRUNC))?;
    }
    vetoed(File::create(view.path("app/sealed/g")))?;
    vetoed(view.link("app/sealed/f", "app/out"))?;
    vetoed(view.rename("app/sealed/f", "app/out"))?;

    add_rule(&volume, "rename --on pre-rename --path app/still", "true")?;
    vetoed(view.rename("app/still/f", "app/still/g"))?;
    vetoed(view.rename("app/free", "app/still/g"))?;
    vetoed(view.rename("app/still", "app/aside"))?;
    view.shows(&guarded)?;
    volume.finish()
}

pub fn selection(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["app/f", "app/g"])?;
    volume.all(&["user add bob", "grant bob editor app", "agent add other --write app"])?;
    add_rule(&volume, "bobs --on pre-open --path app/g --principal bob", "true")?;
    volume.all(&["agent add helper --for bob --write app", "agent add sub --for agent:helper --write app"])?;
    let (sub, other) = (volume.view("agent:sub")?, volume.view("agent:other")?);
    vetoed(sub.open("app/g"))?;
    other.shows(&["app/g"])?;

    let exact = format!("path == '{}' && size == 5 && kind == 'file'", volume.root.path("app/f").display());
    add_rule(&volume, "low --on pre-open --path app/f --priority -1", "true")?;
    add_rule(&volume, "middle --on pre-open --path app/f", &exact)?;
    add_rule(&volume, "high --on pre-open --path */f --priority 5", "write")?;
    vetoed(other.open("app/f"))?;
    vetoed(other.open_to_write("app/f"))?;
    let reasons: Vec<_> = volume.events("--op denied --path app/f")?.into_iter().map(|event| event.detail).collect();
    let is_ordered = matches!(&reasons[..], [one, two] if one.contains("hook middle") && two.contains("hook high"));
    ensure!(is_ordered, "{reasons:?}");
    add_rule(&volume, "broken --on pre-delete --path app/f", "1 / (size - 5) == 7")?;
    vetoed(fs::remove_file(other.path("app/f")))?;
    last_denial(&volume, &["cannot evaluate"])?;

    volume.prints("hook test high app/f", &["allowed"])?;
    volume.prints("hook test high app/g", &["do not match"])?;
    volume.refuses("hook test high app/f --write", "denied if write")?;
    for (words, rule, message) in [
        ("x --on pre-open --path app", "write &&\r\n nme", "line 2, column 2"),
        ("x --on pre-open --path app", "size", "not bool"),
        ("x --on post-open --path app", "true", "can only veto"),
        ("x --on pre-open --path app/[", "true", "invalid pattern"),
        ("x --on pre-open --path /", "true", "not on a Nexus mount"),
        ("x --on pre-open --path app --principal user:bop", "true", "no user"),
        ("x --on pre-open --path app --timeout 1h", "true", "1 to 300 seconds"),
        ("a/b --on pre-open --path app", "true", "invalid hook name"),
        ("low --on pre-open --path app", "true", "already"),
    ] {
        refuses(add(&volume, words, &["--deny-if", rule]), message).during(words)?;
    }

    volume.ok("service unload hooks")?;
    vetoed(other.open("app/f"))?;
    volume.restart()?;
    vetoed(volume.view("agent:other")?.open("app/f"))?;
    let names = crate::snapshots::fixture::column(&volume.json("hook ls")?, "name");
    ensure!(names == ["high", "bobs", "middle", "low", "broken"], "{names:?}");
    volume.finish()
}
