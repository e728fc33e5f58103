//! What a server serves: zones and attached buckets inside the tree, beside a mount of its own or read-only.

use std::fs::{self, File};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::{Server, TIMEOUT};
use nexus_harness::tool::wait_until;
use nexus_harness::{ports, s3};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::{Caller, contains, fails, sh};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("servers without a mount share and join a zone, and serve it again after a restart", zones)
            .heavy()
            .long(),
        Case::new("a server without a mount attaches a bucket, and keeps it while a client uses it", buckets),
        Case::new("locks, changes and read-only hold between a server's own mount and its clients", own_mount),
    ]
}

fn member(lab: &Lab) -> Check<Server> {
    let address = ports::address()?;
    Server::with(lab, false, |daemon| daemon.with_arguments(&["--zone-listen", &address]))
}

fn zones(lab: &Lab) -> Check {
    let (one, mut other) = (member(lab)?, member(lab)?);
    let (one_token, other_token) = (one.admin("root")?, other.admin("root")?);
    let client = one.client(&one_token)?;
    // The name is also that of a directory with mounts below it on this machine.
    sh(client.point(), "mkdir dev; echo before > dev/file")?;
    let invitation = Caller(&one, &one_token).ok("share dev")?;
    other.command(["join", invitation.trim(), "/joined"]).ok()?;
    sh(client.point(), "echo after >> dev/file")?;
    Caller(&other, &other_token).prints("cat joined/file", "before\nafter")?;
    Caller(&other, &other_token).prints("zone ls", " /joined")?;
    one.ok("snapshot create dev")?;
    Caller(&one, &one_token).prints("snapshot ls", " /dev")?;

    other.daemon.stop()?;
    other.restart()?;
    wait_until("the zone is served again", TIMEOUT, || {
        Ok(Caller(&other, &other_token).command("cat joined/file").run()?.out.contains("after"))
    })?;
    let file = File::open(client.point().join("dev/file"))?;
    fails(one.command(["zone", "unmount", "/dev"]), "is in use")?;
    drop(file);
    wait_until("the zone is unmounted", TIMEOUT, || Ok(one.command(["zone", "unmount", "/dev"]).run()?.code == 0))?;
    wait_until("the client sees that", TIMEOUT, || Ok(!client.point().join("dev/file").exists()))?;
    one.finish([client])?;
    other.finish([])
}

fn buckets(lab: &Lab) -> Check {
    let scratch = nexus_harness::scratch::Scratch::new(&lab.scratch, "bucket")?;
    let store = s3::Server::start(lab, &scratch)?;
    sh(store.dir(), "mkdir bucket/shared; echo object > bucket/shared/marker")?;
    let mut server = Server::with(lab, false, |daemon| store.credentials(daemon))?;
    let token = server.user("bob", "editor", "/")?;
    server.command(["attach", &store.url("shared"), "/data", "--endpoint", &store.endpoint()]).ok()?;
    server.daemon.stop()?;
    server.restart()?;
    contains(&server.ok("status")?, " /data")?;

    let client = server.client(&token)?;
    contains(&sh(client.point(), "echo new > data/new; cat data/marker")?, "object")?;
    let file = File::open(client.point().join("data/marker"))?;
    fails(server.command(["detach", "/data"]), "is in use")?;
    drop(file);
    wait_until("the bucket is detached", TIMEOUT, || Ok(server.command(["detach", "/data"]).run()?.code == 0))?;
    wait_until("the client sees that", TIMEOUT, || Ok(!client.point().join("data/marker").exists()))?;
    contains(&fs::read_to_string(store.dir().join("bucket/shared/new"))?, "new")?;
    server.finish([client])
}

fn own_mount(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    let client = server.client(&server.user("bob", "editor", "/")?)?;
    let (local, remote) = (server.path("file"), client.point().join("file"));
    ensure!(!local.exists(), "the file exists already");
    fs::write(&remote, "remote")?;
    wait_until("the server's mount shows the file", TIMEOUT, || {
        Ok(fs::read(&local).is_ok_and(|text| text == b"remote"))
    })?;

    for (holder, other) in [(&local, &remote), (&remote, &local)] {
        let (holder, other) = (File::open(holder)?, File::open(other)?);
        flock(&holder, FlockOperation::LockExclusive)?;
        let second = flock(&other, FlockOperation::NonBlockingLockExclusive);
        ensure!(second == Err(Errno::WOULDBLOCK), "a second lock gives {second:?}");
        flock(&holder, FlockOperation::Unlock)?;
    }

    server.daemon.program().args(["mount", "-o", "remount,ro"]).arg(server.daemon.point()).ok()?;
    let written = fs::write(client.point().join("new"), "").map_err(|error| error.raw_os_error());
    ensure!(written == Err(Some(Errno::ROFS.raw_os_error())), "a write to a read-only volume gives {written:?}");
    server.finish([client])
}
