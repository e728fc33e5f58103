//! Commands against a server, with paths from the volume's root.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::status;

use super::{Caller, contains, fails, sh};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("commands against a server keep to the token's level and view", |lab| levels(Server::start(lab)?)),
        Case::new("commands against a mounted server keep to the token's level and view", |lab| {
            levels(Server::mounted(lab)?)
        }),
        Case::new("a client snapshots, branches, diffs and merges by paths from the root", snapshots),
        Case::new("a command in a remote mount goes to its server, with the mount's paths", through_mount),
        Case::new("no client may name a path on the server's machine", local_only),
    ]
}

fn levels(server: Server) -> Check {
    let root_token = server.admin("root")?;
    let client = server.client(&root_token)?;
    sh(client.point(), "mkdir team vault; echo old > team/file; ln -s ../vault team/link")?;
    let root = Caller(&server, &root_token);
    for line in ["user add bob", "user add eve --level operator", "group add crew bob", "grant eve owner team"] {
        root.ok(line)?;
    }
    let (bob_token, eve_token) = (server.scratch.path().join("bob"), server.token("eve")?);
    fs::write(&bob_token, root.ok("token create bob")?)?;
    let (bob, eve) = (Caller(&server, &bob_token), Caller(&server, &eve_token));

    bob.prints("whoami", "user:bob (agent)")?;
    bob.refused("status", "needs the level operator")?;
    eve.refused("gc", "needs the level admin")?;
    eve.refused("token create user:mallory", "needs the level admin")?;
    eve.ok("grant group:crew viewer /team")?;
    bob.prints("grants team/file", " /team")?;
    bob.prints("why bob read /team/file", "group:crew")?;
    bob.refused("grant bob editor team", "cannot share")?;
    bob.refused("snapshot create team", "needs the level operator")?;
    eve.ok("agent add helper --write team")?;
    eve.prints("agent show helper", " /team")?;
    eve.ok("token create agent:helper")?;
    eve.prints("undo --agent helper", "no run to undo")?;
    eve.prints("log --path team", "/team/file")?;
    root.prints("log", " /vault")?;
    let log = eve.ok("log")?;
    ensure!(!log.contains(" /vault"), "the log shows a hidden directory: {log}");

    for command in ["snapshot create", "snapshot ls", "grants", "share"] {
        let error = |dir: &str| Ok(eve.command(&format!("{command} /{dir}")).run()?.err.replace(dir, "DIR"));
        let (hidden, missing): (Check<String>, Check<String>) = (error("vault"), error("nothing"));
        let (hidden, missing) = (hidden?, missing?);
        ensure!(hidden == missing && hidden.contains("no such"), "{command}: {hidden:?} differs from {missing:?}");
    }
    eve.refused("snapshot create team/link", "not a directory")?;
    let mut hidden_root = server.prepare_client(server.address(), &eve_token, "subdir=vault")?;
    ensure!(hidden_root.start().is_err(), "a hidden directory was mounted");
    contains(&hidden_root.log()?, "no such")?;

    let clients = |caller: &Caller<'_>| -> Check<String> {
        let status: serde_json::Value = status::parse(&caller.ok("status --json")?)?;
        Ok(status.pointer("/0/running/server/clients").map(ToString::to_string).unwrap_or_default())
    };
    contains(&clients(&root)?, "user:root")?;
    ensure!(!clients(&eve)?.contains("user:root"), "an operator sees another's client");
    root.prints("status", &format!("listening on {}", server.address()))?;
    eve.ok("revoke group:crew team")?;
    bob.refused("grants team", "no such")?;
    server.finish([client])
}

fn snapshots(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    sh(&server.path("/"), "mkdir team; echo old > team/file; echo old > team/other")?;
    let token = server.user("eve", "editor", "/team")?;
    server.ok("user set eve --level operator")?;
    let eve = Caller(&server, &token);

    eve.ok("snapshot create team first")?;
    eve.prints("snapshot ls /team", " /team")?;
    sh(&server.path("team"), "echo new > file; echo new > other")?;
    eve.prints("diff first", "+new")?;
    let narrowed = eve.ok("diff /team/.snapshots/first --name-status -- /team/file")?;
    ensure!(narrowed.contains("file") && !narrowed.contains("other"), "the diff of one file is {narrowed:?}");
    eve.ok("snapshot restore first team/file")?;
    eve.prints("cat team/file", "old")?;
    eve.prints("cat team/other", "new")?;

    eve.ok("branch create team attempt --from first")?;
    let point = server.scratch.path().join("attempt");
    server.command(["branch", "mount", "attempt"]).arg(&point).ok()?;
    fs::write(point.join("added"), "from the branch")?;
    eve.prints("branch ls", " /team")?;
    eve.ok("merge attempt")?;
    eve.prints("cat team/added", "from the branch")?;
    eve.ok("branch rm attempt")?;
    eve.ok("snapshot rm team/.snapshots/first")?;
    server.finish([])
}

fn through_mount(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    sh(&server.path("/"), "mkdir -p team/docs; echo old > team/docs/file; ln -s docs team/link")?;
    let client = server.client_via(server.address(), &server.admin("root")?, "subdir=team")?;
    let inside = |line: &str| client.program().args(line.split(' ')).within(client.point());
    server.ok("user add bob")?;

    contains(&inside("whoami").ok()?, "user:root")?;
    contains(&inside("snapshot create docs first").ok()?, " /team/docs")?;
    fs::write(client.point().join("docs/file"), "new\n")?;
    contains(&inside("diff first -- docs/file").ok()?, "+new")?;
    client.program().args(["grant", "bob", "viewer"]).arg(client.point().join("link")).ok()?;
    contains(&client.program().args(["grants", "/team/docs", "--mount"]).arg(client.point()).ok()?, "user:bob")?;
    fails(inside("grant bob viewer .."), "not on a Nexus mount")?;
    fails(inside("ls /"), "give --server")?;
    let status = inside("status .").ok()?;
    contains(&status, ": connected").and(contains(&status, "listening on"))?;
    server.finish([client])
}

fn local_only(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let (token, outside) = (server.admin("root")?, server.scratch.path().join("outside"));
    let (root, path) = (Caller(&server, &token), outside.display());
    for line in [
        format!("store add disk file://{path}"),
        format!("attach s3://bucket /bucket --endpoint http://{} --credentials-file {path}", server.address()),
        format!("branch create / attempt --at {path}"),
        "detach /bucket".to_owned(),
    ] {
        root.refused(&line, "only on the server's own machine")?;
    }
    ensure!(!outside.exists(), "a client has created {path}");
    root.prints("log --op denied", "store_add")?;
    root.refused("du --cached /", "needs a path in a local mount")?;
    root.refused("exec box -- true", "leave out --server")?;
    fails(server.command(["status", "--server", server.address()]), "leave one out")?;
    server.finish([])
}
