//! Writes that the server refuses after write(2) has returned, and rights that end while a client is mounted.

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, fail};
use nexus_harness::lab::Lab;
use nexus_harness::remote::{Link, Proxy, Server};
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use serde_json::Value;

use super::{LONG_LEASE, Program, server_with_lease, stop_after_errors};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("close and fsync report writes that a revoked grant refuses", revoked_grant).proves(Invariant(12)),
        Case::new("a revoked token stops opens and writes on a live mount", revoked_token),
        Case::new("a full disk on the server fails the writer", full_disk).long(),
    ]
}

fn revoked_grant(lab: &Lab) -> Check {
    let server = server_with_lease(lab, LONG_LEASE)?;
    let (token, proxy) = (server.user("bob", "viewer", "/")?, Proxy::start(server.address())?);
    server.grant("bob", "editor", "/")?;
    let client = server.client_via(proxy.address(), &token, "")?;
    let mut program = Program::start(client.point())?;
    program.run("f, g = hold('f'), hold('g'); store(f, 'old'); store(g, 'old')")?;

    proxy.set(Link::Stalled);
    program.run("put(f, 'new'); put(g, 'new')")?;
    server.ok("revoke bob editor .")?;
    proxy.set(Link::Up);

    program.gives("os.close(f)", "EACCES")?;
    program.gives("os.fsync(g)", "EACCES")?;
    program.gives("read('f'), read('g')", "('old', 'old')")?;
    program.gives("hold('f')", "EACCES")?;
    server.grant("bob", "editor", "/")?;
    program.run("write('f', 'end')")?;
    drop(program);
    stop_after_errors(client)?;
    server.finish([])
}

fn revoked_token(lab: &Lab) -> Check {
    let server = server_with_lease(lab, LONG_LEASE)?;
    let revoked = server.client(&server.user("bob", "editor", "/")?)?;
    let tokens = server.json("token ls bob")?;
    let Some(id) = tokens.pointer("/0/id").and_then(Value::as_str) else { fail!("no token is listed: {tokens}") };
    let valid = server.client(&server.token("bob")?)?;
    let (mut program, mut other) = (Program::start(revoked.point())?, Program::start(valid.point())?);
    program.run("f = hold('f'); store(f, 'old'); lock('fcntl', f); write('cached', 'text'); read('cached')")?;

    server.ok(&format!("token revoke {id}"))?;

    for call in ["read('cached')", "store(f, 'new')", "hold('new')", "os.listdir()", "os.unlink('f')"] {
        program.gives(call, "EACCES")?;
    }
    // The lock ends with the token, not with the lease.
    other.run("f = hold('f'); lock('fcntl', f, wait=True)")?;
    other.gives("get(f), sorted(os.listdir())", "('old', ['cached', 'f'])")?;
    drop((program, other));
    stop_after_errors(revoked)?;
    server.finish([valid])
}

fn full_disk(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "full")?;
    let disk = Image::new(&scratch, ImageKind::Ext4, 256)?;
    let mut server = Server::start(&Lab { scratch: disk.path().to_owned(), ..lab.clone() })?;
    let client = server.client(&server.user("bob", "editor", "/")?)?;
    let mut program = Program::start(client.point())?;
    program.run("store(hold('kept'), 'kept')")?;
    program.gives("fill('large', 300)", "ENOSPC")?;
    program.run("os.unlink('large')")?;
    program.comes_to_give("fill('small', 8)", "ok")?;
    program.gives("read('kept'), os.stat('small').st_size >> 20", "('kept', 8)")?;
    drop(program);
    stop_after_errors(client)?;
    server.daemon.stop()?;
    server.daemon.fsck()
}
