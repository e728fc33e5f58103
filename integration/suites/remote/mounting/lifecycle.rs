//! Mounting and unmounting a server: in the background, from fstab, as an ordinary user, and with bad input.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_mount_point, signal};
use nexus_harness::remote::{Link, Proxy, Server};
use nexus_harness::tool::Tool;
use rustix::process::Signal;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("mounting: three commands set up a remote mount", |lab| isolated(lab, "background")),
        Case::new("mounting: mount(8) mounts a server from fstab", |lab| isolated(lab, "fstab")),
        Case::new("mounting: an ordinary user mounts a server", |lab| isolated(lab, "ordinary_user")),
        Case::new("mounting: flags and options of volumes are refused", refusals),
        Case::new("mounting: SIGTERM unmounts, and pending changes are sent", terminate),
        Case::new("mounting: an idle mount is unmounted while its server is away", server_away),
    ]
}

/// Runs a function of `isolated.sh`, which must leave the file `made` in the volume.
fn isolated(lab: &Lab, test: &str) -> Check {
    let server = Server::mounted(lab)?;
    let token = server.token("user:bob")?;
    server.grant("bob", "editor", "/")?;
    Tool::new("unshare")
        .args(["--mount", "--propagation", "private", "bash", "-c", include_str!("isolated.sh"), "bash", test])
        .within(server.scratch.subdir("client")?)
        .env("PROGRAM", &lab.binary)
        .env("POLLING", include_str!("../../../polling/polling.sh"))
        .env("SERVER", server.address())
        .env("TOKEN", token)
        .ok()?;
    ensure!(fs::read_to_string(server.path("made"))? == "by the client\n", "the server has other content");
    server.finish([])
}

fn refusals(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let (token, point) = (server.user("bob", "editor", "/")?, server.scratch.path().join("refused"));
    for (arguments, message) in [
        ("--volume other", "--volume does not apply"),
        ("--memory 1G", "--memory does not apply"),
        ("--store-cache 1G", "--store-cache does not apply"),
        ("--serve 127.0.0.1:1", "--serve does not apply"),
        ("-o as=eve", "'as' does not apply"),
        ("-o zone_commit=async", "'zone_commit' does not apply"),
        ("-o server_timeout=0", "must be 1 to"),
        ("-o token=secret", "token_file="),
        ("-o subdir=missing", "missing"),
    ] {
        let ended = server.remote_command(&token, ["mount", "-f"]).arg(&point).args(arguments.split(' ')).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{arguments}: {ended:?}");
        ensure!(!point.exists(), "{arguments}: the mount point was created");
    }
    let ended = Tool::new(&lab.binary).args(["mount", "-f", "--token-file"]).arg(&token).arg(&point).run()?;
    ensure!(ended.code == 1 && ended.err.contains("needs a server"), "without --server: {ended:?}");
    server.finish([])
}

fn terminate(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    let mut client = server.client(&server.user("bob", "editor", "/")?)?;
    let mut open = File::create(client.point().join("open"))?;
    open.write_all(b"pending")?;
    open.set_permissions(fs::Permissions::from_mode(0o640))?;
    signal(client.pid()?, Signal::TERM)?;
    client.ended()?;
    ensure!(!is_mount_point(client.point())?, "the mount is left behind");
    let (content, mode) = (fs::read(server.path("open"))?, fs::metadata(server.path("open"))?.mode());
    ensure!(content == b"pending" && mode & 0o777 == 0o640, "the server has {content:?} with mode {mode:o}");
    client.check_log()?;
    server.finish([])
}

fn server_away(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let proxy = Proxy::start(server.address())?;
    let mut client = server.client_via(proxy.address(), &server.user("bob", "editor", "/")?, "server_timeout=1h")?;
    fs::write(client.point().join("file"), "content")?;
    proxy.set(Link::Down);
    // The call would wait for an hour, unless it notices that its caller is killed.
    let blocked =
        Tool::new("timeout").args(["-s", "KILL", "--foreground", "1", "mkdir"]).arg(client.point().join("dir"));
    let ended = blocked.timeout_s(60).run()?;
    ensure!(ended.code == 137, "mkdir did not wait for the server: {ended:?}");
    client.program().arg("umount").arg(client.point()).timeout_s(60).ok()?;
    client.ended()?;
    server.finish([])
}
