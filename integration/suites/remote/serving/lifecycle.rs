//! Starting and stopping a server.

use std::fs::{self, File};
use std::io::Write;
use std::net::{TcpListener, TcpStream};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_mount_point, signal};
use nexus_harness::remote::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::Authority;
use nexus_harness::tool::Tool;
use rustix::fs::{FlockOperation, flock};
use rustix::process::Signal;

use super::{Caller, contains, fails};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("serve needs neither root nor FUSE, and commands find it by themselves", unprivileged),
        Case::new("a server with bad settings says why, and creates no volume", bad_settings),
        Case::new("a mount in the background serves with its flags until it is unmounted", background),
        Case::new("SIGTERM ends a server whose client holds a lock", |lab| sigterm(Server::start(lab)?)),
        Case::new("SIGTERM ends a mounted server whose client holds a lock", |lab| sigterm(Server::mounted(lab)?))
            .long(),
    ]
}

fn unprivileged(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "serve")?;
    let tool = Tool::new("unshare").args(["--mount", "--propagation", "private", "bash", "-c"]);
    let tool = tool.arg(include_str!("unprivileged.sh")).env("PROGRAM", &lab.binary);
    tool.within(scratch.path()).timeout_s(120).ok().map(drop)
}

fn bad_settings(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "serve")?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let in_use = format!("serve --listen {}", taken.local_addr()?);
    fs::write(scratch.path().join("empty"), "")?;
    for (line, message) in [
        (&*in_use, "cannot listen on"),
        ("serve --listen 127.0.0.1:0 --tls-cert empty --tls-key empty", "cannot set up TLS"),
        ("serve --listen 127.0.0.1:0 --tls-cert empty", "--tls-key"),
        ("serve --listen 127.0.0.1:0 --lease 10ms", "between 1s and 1h"),
        ("serve --listen 127.0.0.1:0 --max-connections 0", "--max-connections"),
        ("serve --listen 127.0.0.1:0 -o ro", "there is no volume here"),
        ("serve --listen 127.0.0.1:0 -o as=bob", "the whole volume"),
        ("mount point --lease 5s", "--serve"),
    ] {
        let tool = Tool::new(&lab.binary).args(line.split(' ')).args(["--data", "./data"]);
        fails(tool.within(scratch.path()).timeout_s(60), message)?;
        ensure!(!scratch.path().join("data").exists(), "{line} has created a volume");
    }
    Ok(())
}

fn background(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "serve")?;
    let authority = Authority::new()?;
    let (chain, key) = authority.server_files();
    let script = r#"
        n() { "$PROGRAM" "$@"; }
        mounted=$(n mount point --data ./data --serve 127.0.0.1:0 --lease 1500ms --tls-cert "$CHAIN" --tls-key "$KEY")
        trap 'n umount point' EXIT
        n token create user:bob --mount point > token
        n whoami --server "$(sed -n 's/.*listening on //p' <<< "$mounted")" --token-file token --tls-ca "$CA"
        n mount again --data ./data --serve 127.0.0.1:0 2>&1 || true"#;
    let tool = Tool::shell(script).within(scratch.path()).env("PROGRAM", &lab.binary);
    let output = tool.env("CHAIN", chain).env("KEY", key).env("CA", authority.certificate()).ok()?;
    contains(&output, "user:bob").and(contains(&output, "only at its first mount"))
}

fn sigterm(mut server: Server) -> Check {
    let token = server.user("bob", "editor", "/")?;
    let client = server.client_via(server.address(), &token, "server_timeout=1")?;
    let mut file = File::create(client.point().join("file"))?;
    file.write_all(b"synced")?;
    file.sync_all()?;
    flock(&file, FlockOperation::LockExclusive)?;

    signal(server.daemon.pid()?, Signal::TERM)?;
    server.daemon.ended()?;
    ensure!(TcpStream::connect(server.address()).is_err(), "the port is still open");
    ensure!(!is_mount_point(server.daemon.point())?, "the server's mount remains");

    // The key is kept, so the token's pin still fits.
    server.restart()?;
    Caller(&server, &token).prints("cat file", "synced")?;
    drop(file);
    server.finish([client])
}
