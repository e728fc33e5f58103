//! Who may add guards, and whom they apply to.

use std::fs;
use std::os::fd::AsRawFd;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::wait_until;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{add_rule, last_denial, vetoed};
use crate::services::TIMEOUT;
use crate::services::dir::Dir;
use crate::services::fixture::{RECORD_STORE, Volume, refuses};

pub fn operators(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["top/team/bob/f", "top/shared/f", "top/hidden/f"])?;
    volume.all(&["user add bob --level operator", "grant bob owner top/team/bob", "grant bob editor top/shared"])?;
    volume.ok("agent add fixer --write top")?;
    let (token, view) = (volume.token("user:bob")?, volume.view("agent:fixer")?);
    let bob = |line: &str| volume.with_token(&token, line);
    add_rule(&volume, "admins --on pre-create --path top/team/bob", "false")?;
    for path in ["top/shared", "top/hidden", "top/missing", "top/*/bob"] {
        refuses(bob(&format!("hook add x --on pre-open --path {path} --deny-if true")), "right to share")?;
    }
    refuses(bob("hook add x --on pre-open --path top/team/bob --webhook https://example.invalid"), "level admin")?;
    bob("hook add keep --on pre-delete --path top/team/bob --deny-if target==''").ok()?;
    ensure!(!bob("hook ls").ok()?.contains("admins"), "an operator sees another's hook");
    for line in ["hook rm admins", "hook test admins"] {
        refuses(bob(line), "there is no hook")?;
    }

    let file = "top/team/bob/f";
    vetoed(fs::remove_file(view.path(file)))?;
    // The rule is told a target only inside the subtree.
    view.rename(file, "top/team/bob/g").and_then(|()| view.rename("top/team/bob/g", file))?;
    vetoed(view.rename(file, "top/hidden/g"))?;
    view.rename("top/team", "top/aside")?;
    volume.root.rename("top/aside", "top/team")?;

    for (take, give, reason) in [
        ("user set bob --level agent", "user set bob --level operator", "level operator"),
        ("revoke bob top/team/bob", "grant bob owner top/team/bob", "may no longer share"),
        ("user rm bob", "user add bob --level admin", "has been removed"),
    ] {
        volume.root.create(&[file])?;
        volume.ok("grant bob owner top/team/bob")?;
        vetoed(fs::remove_file(view.path(file)))?;
        volume.ok(take)?;
        volume.prints("hook ls", &["keep is inactive", reason])?;
        fs::remove_file(view.path(file))?;
        volume.ok(give)?;
    }
    volume.refuses("hook test keep", "has been removed")?;
    volume.finish()
}

pub fn owner(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.root.create(&["app/a", "app/sub/b", "secret/f"])?;
    volume.ok("rm /app/a --mount .").and_then(|_| volume.ok("cat /secret/f --mount ."))?;
    ensure!(!volume.mount.data().join("services").exists(), "a volume without services has opened a record store");
    volume.all(&["agent add fixer --write app", "service load namespaces"])?;
    let token = volume.token("agent:fixer")?;
    let restore = || volume.with_token(&token, "snapshot restore agent:fixer:start");
    volume.with_token(&token, "snapshot create app agent:fixer:start").ok()?;
    let said = add_rule(&volume, "keep --on pre-delete --path app/**/*.key", "true")?;
    ensure!(said.contains(&format!("NOT cover the owner's plain mount {}", volume.root.0.display())), "{said}");
    add_rule(&volume, "shut --on pre-open --path secret", "true")?;

    volume.root.create(&["app/harmless"])?;
    restore().ok()?;
    volume.root.create(&["app/sub/x.key"])?;
    refuses(restore(), "pre-delete hook keep")?;
    last_denial(&volume, &["agent:fixer denied app/sub/x.key restore"])?;
    volume.refuses("rm /app/sub/x.key --mount .", "not permitted")?;
    last_denial(&volume, &["owner denied app/sub/x.key"])?;
    volume.refuses("cat /secret/f --mount .", "not permitted")?;
    volume.root.shows(&["secret/f", "app/sub/x.key"])?;
    volume.with_token(&token, "snapshot create app agent:fixer:later").ok()?;
    volume.root.rename("app/sub", "app/moved")?;
    refuses(volume.with_token(&token, "snapshot restore agent:fixer:later"), "pre-delete hook keep")?;
    volume.ok("snapshot restore agent:fixer:start")?;
    volume.root.hides(&["app/sub/x.key", "app/moved"])?;
    volume.finish()
}

pub fn supervised(lab: &Lab) -> Check {
    let address = ports::address()?;
    let volume = Volume::with(lab, |mount| mount.with_options("supervised").with_arguments(&["--listen", &address]))?;
    volume.root.create(&["app/sub/x.key", "app/free", "up/zone/x.key"])?;
    let said = add_rule(&volume, "shut --on pre-open --path app/sub/*.key", "true")?;
    ensure!(said.contains("which is supervised"), "{said}");
    vetoed(volume.root.open("app/sub/x.key"))?;
    let branch = Dir(volume.outside("branch"));
    volume.command(["branch", "create", "app", "try", "--at"]).arg(&branch.0).ok()?;
    vetoed(branch.open("sub/x.key"))?;
    branch.has("free", "app/free")?;
    branch.create(&["new/file"])?;
    let unopened = rustix::fs::open(volume.root.path("app/sub/x.key"), OFlags::PATH, Mode::empty())?;
    fs::remove_file(volume.root.path("app/sub/x.key"))?;
    ensure!(fs::read(format!("/proc/self/fd/{}", unopened.as_raw_fd())).is_err(), "a deleted file was opened unasked");
    drop(unopened);
    volume.all(&["branch rm try", "share up/zone"])?;
    add_rule(&volume, "zone --on pre-delete --path up/zone/*.key", "true")?;
    vetoed(fs::remove_file(volume.root.path("up/zone/x.key")))?;
    volume.finish()
}

pub fn nodes(lab: &Lab) -> Check {
    let mut postgres = Postgres::start()?;
    let start = |options: &str| {
        let (address, url) = (ports::address()?, postgres.url());
        let configure =
            |mount: nexus_harness::mount::Mount| mount.with_options(options).with_variable(RECORD_STORE, &url);
        Volume::with(lab, |mount| configure(mount).with_arguments(&["--listen", &address]))
    };
    let (one, other) = (start("rw")?, start("supervised")?);
    one.root.create(&["zone/f", "zone/free"])?;
    let invitation = one.ok("share zone")?;
    other.join(&invitation, "joined").ok()?;
    other.root.await_file("joined/f")?;
    add_rule(&one, "shut --on pre-open --path zone/f", &format!("path == '{}'", one.root.path("zone/f").display()))?;
    other.root.await_error("joined/f", Errno::PERM)?;
    other.root.has("joined/free", "zone/free")?;
    // This one has never loaded a service.
    let third = start("rw")?;
    third.join(&one.ok("zone invite zone")?, "zone").ok()?;
    add_rule(&one, "frozen --on pre-merge --path zone", "true")?;
    third.command(["branch", "create", "zone", "try", "--at"]).arg(third.outside("branch")).ok()?;
    fs::write(third.outside("branch/new"), "")?;
    third.refuses("merge try", "frozen")?;
    third.ok("branch rm try")?;
    third.finish()?;
    postgres.stop()?;
    other.root.await_error("joined/free", Errno::PERM)?;
    postgres.restart()?;
    other.root.await_file("joined/free")?;
    one.await_success("hook rm shut")?;
    wait_until("the guard is gone", TIMEOUT, || Ok(other.root.open("joined/f").is_ok()))?;
    other.finish().and(one.finish())
}
