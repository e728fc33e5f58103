//! Whom a server admits: tokens, certificates and limits.

use std::fs::{self, File};
use std::io::Write;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::{Server, TIMEOUT};
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::Authority;
use nexus_harness::tool::{Tool, wait_until};

use super::{Caller, contains, fails, sh};

/// More failures than one address may have logged at once.
const FAILURES: usize = 25;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("wrong, expired and revoked tokens each get their own message, and lock nobody out", tokens),
        Case::new("no open or write succeeds once token revoke has returned", revocation),
        Case::new("a client accepts only the pinned key, or a certificate that it can verify", certificates),
        Case::new("the owner is a local client without any service, and only an admin acts as another", local_clients),
        Case::new("a client beyond its limits is refused, and others are not", limits),
    ]
}

/// The id of the token in a file.
fn id(token: &std::path::Path) -> Check<String> {
    Ok(fs::read_to_string(token)?.split('_').nth(1).unwrap_or_default().to_owned())
}

fn tokens(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let (valid, brief, revoked) = (server.token("user:bob")?, server.token("bob --ttl 1s")?, server.token("bob")?);
    server.ok(&format!("token revoke {}", id(&revoked)?))?;
    Caller(&server, &revoked).refused("whoami", "has been revoked")?;
    wait_until("the token expires", TIMEOUT, || {
        Ok(Caller(&server, &brief).command("whoami").run()?.err.contains("expired"))
    })?;

    // The right id and pin, with a wrong secret.
    let wrong = server.scratch.path().join("wrong");
    fs::write(&wrong, fs::read_to_string(&revoked)?.replacen('.', "0.", 1))?;
    for _ in 0..FAILURES {
        Caller(&server, &wrong).refused("whoami", "the token is unknown")?;
    }
    Caller(&server, &valid).prints("whoami", "user:bob")?;
    Caller(&server, &revoked).refused("whoami", "has been revoked")?;
    contains(&server.ok("log --op login-failed")?, "127.0.0.1")?;

    fails(Tool::new(&lab.binary).args(["whoami", "--server", server.address()]), "needs a token")?;
    let by_variables = Tool::new(&lab.binary).env("NEXUS_SERVER", server.address()).env("NEXUS_TOKEN_FILE", &valid);
    contains(&by_variables.arg("whoami").ok()?, "user:bob")?;
    fails(server.command(["token", "create", "eve"]), "there is no user")?;
    server.finish([])
}

fn revocation(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    let token = server.user("bob", "editor", "/")?;
    let mut client = server.client_via(server.address(), &token, "server_timeout=1")?;
    fs::write(client.point().join("read"), "text")?;
    let mut file = File::create(client.point().join("written"))?;
    file.write_all(b"before")?;
    file.sync_all()?;

    server.ok(&format!("token revoke {}", id(&token)?))?;
    ensure!(File::open(client.point().join("read")).is_err(), "an open has succeeded");
    ensure!(file.write_all(b" after").and_then(|()| file.sync_all()).is_err(), "a write has succeeded");
    drop(file);
    client.stop()?;
    let written = fs::read_to_string(server.path("written"))?;
    ensure!(written == "before", "the server has {written:?}");
    server.finish([])
}

fn certificates(lab: &Lab) -> Check {
    let (authority, stranger) = (Authority::new()?, Authority::new()?);
    let (chain, key) = authority.server_files();
    let flags = ["--tls-cert", &chain.to_string_lossy(), "--tls-key", &key.to_string_lossy()];
    let mut server = Server::start(lab)?;
    let (pinned, plain) = (server.token("user:bob")?, server.token("bob --no-pin")?);
    Caller(&server, &plain).refused("whoami", "certificate")?;

    let real = Server::with(lab, false, |daemon| daemon.with_arguments(&flags))?;
    Caller(&real, &pinned).refused("whoami", "certificate")?;
    ensure!(
        real.ok("log --op login-failed")?.trim().lines().all(|line| !line.contains("127.0.0.1")),
        "the token was sent"
    );
    let token = real.token("user:eve")?;
    ensure!(!fs::read_to_string(&token)?.contains('.'), "a token for a real certificate has a pin");
    let trusting =
        |authority: &Authority| Caller(&real, &token).command("whoami --tls-ca").arg(authority.certificate());
    contains(&trusting(&authority).ok()?, "user:eve")?;
    fails(trusting(&stranger), "certificate")?;
    Caller(&real, &token).refused("whoami", "certificate")?;
    real.finish([])?;

    // Tokens with a pin outlast the move to a real certificate.
    server.daemon.stop()?;
    server.daemon = server.daemon.with_arguments(&flags);
    server.restart()?;
    Caller(&server, &pinned).prints("whoami", "user:bob")?;
    server.finish([])
}

fn local_clients(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "local")?;
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    mount.start()?;
    let command = |line: &str| mount.program().args(line.split(' ')).within(mount.point());
    sh(mount.point(), "mkdir team vault; echo text > vault/file")?;
    contains(&command("cat /vault/file").ok()?, "text")?;
    ensure!(!mount.data().join("services").exists(), "the owner's client has loaded a service");

    let token = command("token create user:bob").ok()?;
    for line in ["user add eve", "grant bob viewer team", "grant eve viewer vault"] {
        command(line).ok()?;
    }
    let as_bob = |line: &str| command(line).env("NEXUS_TOKEN", token.trim());
    for listing in [command("ls / --as bob").ok()?, as_bob("ls /").ok()?, as_bob("ls / --as bob").ok()?] {
        ensure!(listing == "team\n", "bob sees {listing:?}");
    }
    fails(as_bob("ls / --as eve"), "only an admin")?;
    fails(as_bob("ls / --as owner"), "only an admin")?;
    mount.stop()?;
    mount.check_log()
}

fn limits(lab: &Lab) -> Check {
    let flags = ["--max-client-connections", "1", "--max-client-handles", "4", "--lease", "20s"];
    let server = Server::with(lab, true, |daemon| daemon.with_arguments(&flags))?;
    let (bob, eve) = (server.user("bob", "editor", "/")?, server.user("eve", "editor", "/")?);
    let client = server.client(&bob)?;
    Caller(&server, &bob).refused("ls /", "connection")?;

    let files: Vec<_> = (0..5).map(|number| File::create(client.point().join(number.to_string()))).collect();
    let opened = files.iter().take_while(|file| file.is_ok()).count();
    ensure!(opened == 4, "{opened} files were opened: {files:?}");
    Caller(&server, &eve).prints("ls /", "3")?;
    let metrics = server.ok("metrics")?;
    let has_refusals = |line: &str| line.starts_with("nexus_server_refusals_total") && !line.ends_with(" 0");
    ensure!(metrics.lines().any(has_refusals), "no refusal is counted: {metrics}");
    drop(files);
    server.finish([client])
}
