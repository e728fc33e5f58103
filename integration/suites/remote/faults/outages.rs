//! Servers that die: restarts, the wait for them, and failover to another member of the zone.

use std::time::{Duration, Instant};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::remote::{Link, Proxy, Server};
use nexus_harness::servers::Postgres;
use nexus_harness::tool::wait_until;
use rustix::process::Signal;

use super::{Program, stop_after_errors};

const TIMEOUT: Duration = Duration::from_secs(60);
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("open files go on after the server is killed and restarted", restart),
        Case::new("calls wait for the server, can be killed, and time out", absence),
        Case::new("a client fails over to another member of the zone", failover).heavy(),
        Case::new("changes in flight outlast an outage that is longer than the lease", long_outage),
        Case::new("a mount goes on with the new token in its file", renewal),
        Case::new(
            "a zone without a quorum delays no other files, and no server shows an empty view instead",
            lost_member,
        )
        .heavy(),
    ]
}

/// Runs `end_session`, and checks what a program in the client's directory is left with.
fn across_sessions(program: &mut Program, end_session: impl FnOnce() -> Check) -> Check {
    program.run("os.makedirs('d/e'); write('d/e/closed', 'closed'); os.chdir('d'); listed = os.open('e', 0)")?;
    program.run("f, g, h = hold('f'), hold('g'), hold('h'); store(f, 'synced'); os.rename('f', 'renamed')")?;
    program.run("lock('fcntl', g); lock('flock', h)")?;
    // Only a lock that is held at the time counts.
    program.run("lock('fcntl', f); lock('fcntl', f, 'UN')")?;
    program.run("inodes = lambda: [os.stat(x).st_ino for x in ('.', '..', 'e', 'e/closed', 'renamed', f, listed)]")?;
    program.run("before = inodes()")?;

    end_session()?;

    program.gives("read('e/closed'), get(f), os.listdir(listed)", "('closed', 'synced', ['closed'])")?;
    program.run("assert inodes() == before, (inodes(), before)")?;
    program.run("store(f, 'goes on'); os.close(f); os.mkdir('new'); os.rename('renamed', 'new/f')")?;
    program.gives("read('new/f')", "goes on")?;
    for call in ["put(g, 'late')", "put(h, 'late')", "os.fsync(g)"] {
        program.gives(call, "EIO")?;
    }
    program.run("g, h = hold('g'), hold('h'); lock('fcntl', g, wait=True); lock('flock', h, wait=True)")?;
    program.gives("get(g), get(h)", "('', '')")
}

fn restart(lab: &Lab) -> Check {
    let mut server = Server::mounted(lab)?;
    let (token, proxy) = (server.user("bob", "editor", "/")?, Proxy::start(server.address())?);
    let client = server.client_via(proxy.address(), &token, "")?;
    let (mut program, mut appender) = (Program::start(client.point())?, Program::start(client.point())?);
    appender.run("log = hold('log', os.O_APPEND)")?;
    across_sessions(&mut program, || {
        // The server applies this append, but dies before the client learns of that.
        proxy.set(Link::RepliesStalled);
        appender.send("os.write(log, b'once'); os.fsync(log)")?;
        Program::start(server.daemon.point())?.comes_to_give("read('log')", "once")?;
        server.daemon.kill()?;
        proxy.cut();
        proxy.set(Link::Up);
        server.restart()
    })?;
    appender.ends_with("EIO")?;
    appender.gives("read('log')", "once")?;
    drop((program, appender));
    stop_after_errors(client)?;
    server.finish([])
}

fn absence(lab: &Lab) -> Check {
    let mut server = Server::start(lab)?;
    let token = server.user("bob", "editor", "/")?;
    let with_timeout = |seconds| server.client_via(server.address(), &token, &format!("server_timeout={seconds}"));
    let (waiting, hasty) = (with_timeout(600)?, with_timeout(SERVER_TIMEOUT.as_secs())?);
    let (mut waiter, mut failing) = (Program::start(waiting.point())?, Program::start(hasty.point())?);
    let (mut reader, mut writer) = (Program::start(waiting.point())?, Program::start(waiting.point())?);
    failing.run("f = hold('f'); store(f, 'kept')")?;
    writer.run("w = hold('w')")?;

    server.daemon.kill()?;
    let start = Instant::now();
    failing.gives("read('f')", "EIO")?;
    ensure!(start.elapsed() >= SERVER_TIMEOUT, "the call failed after only {:?}", start.elapsed());
    failing.gives("os.mkdir('failed')", "EIO")?;
    reader.blocks_in("read('f')")?;
    reader.kill()?;
    // Its exit also closes a file that is open for writing.
    writer.blocks_in("os.mkdir('killed')")?;
    writer.kill()?;
    waiter.blocks_in("os.mkdir('waited')")?;

    server.restart()?;
    waiter.ends_with("ok")?;
    failing.comes_to_give("get(f)", "kept")?;
    failing.gives("sorted(os.listdir())", "['f', 'w', 'waited']")?;
    failing.run("store(f, 'more')")?;
    drop((waiter, failing));
    [waiting, hasty].into_iter().try_for_each(stop_after_errors)?;
    server.finish([])
}

fn failover(lab: &Lab) -> Check {
    let postgres = Postgres::start()?;
    let member = || {
        let (address, url) = (ports::address()?, postgres.url());
        Server::with(lab, true, |daemon| {
            daemon.with_arguments(&["--listen", &address]).with_variable("NEXUS_RECORD_STORE", &url)
        })
    };
    let (mut first, second, mut third) = (member()?, member()?, member()?);
    std::fs::create_dir(first.path("zone"))?;
    for (other, invite) in [(&second, "share zone"), (&third, "zone invite zone")] {
        other.command(["join", first.ok(invite)?.trim()]).arg(other.path("zone")).ok()?;
    }
    let token = first.user("bob", "editor", "zone")?;
    let client = first.client_via(&format!("{},{}", first.address(), second.address()), &token, "")?;
    let mut program = Program::start(&client.point().join("zone"))?;

    across_sessions(&mut program, || first.daemon.kill())?;

    Program::start(&client.point().join("zone/d"))?.gives("read('new/f')", "goes on")?;
    Program::start(&third.path("zone/d"))?.gives("read('new/f')", "goes on")?;
    drop(program);
    stop_after_errors(client)?;
    // The other member is left without a quorum, so it is only killed.
    third.daemon.program().arg("umount").arg(third.daemon.point()).ok()?;
    third.daemon.ended()?;
    third.daemon.fsck()
}

fn long_outage(lab: &Lab) -> Check {
    let server = super::server_with_lease(lab, "3s")?;
    let token = server.user("bob", "editor", "/")?;
    let proxy = Proxy::start(server.address())?;
    let client = server.client_via(proxy.address(), &token, "")?;
    let mut writer = Program::start(client.point())?;
    let mut appender = Program::start(client.point())?;
    writer.run("f = hold('f'); os.write(f, b'before ')")?;
    appender.run("log = hold('log', os.O_APPEND)")?;
    proxy.set(Link::Stalled);
    writer.blocks_in("os.write(f, b'during'); os.close(f)")?;
    appender.blocks_in("os.write(log, b'once'); os.close(log)")?;
    wait_until("the session ends", TIMEOUT, || Ok(server.daemon.log()?.contains("the lease has ended")))?;
    proxy.cut();
    proxy.set(Link::Up);
    writer.ends_with("ok")?;
    appender.ends_with("ok")?;
    writer.gives("read('f'), read('log')", "('before during', 'once')")?;
    drop((writer, appender));
    server.finish([client])
}

fn renewal(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    let token = server.user("bob", "editor", "/")?;
    let tokens = server.json("token ls")?;
    let old = tokens.pointer("/0/id").and_then(|id| id.as_str()).unwrap_or_default();
    let client = server.client(&token)?;
    let mut program = Program::start(client.point())?;
    program.run("f = hold('f'); lock('flock', f)")?;
    let logs = |text: &str, times| wait_until(text, TIMEOUT, || Ok(client.log()?.matches(text).count() >= times));

    std::fs::write(&token, "mistyped")?;
    logs("cannot use the new token", 1)?;
    program.run("store(f, 'old')")?;
    let connections = client.log()?.matches(" again\n").count();
    std::fs::write(&token, server.ok("token create bob")?)?;
    // One line for the attempt, and one for its success.
    logs(" again\n", connections + 2)?;
    server.ok(&format!("token revoke {old}"))?;
    program.run("store(f, 'new'); os.mkdir('later')")?;
    client.program().arg("whoami").within(client.point()).ok()?;
    drop(program);
    server.finish([client])
}

fn lost_member(lab: &Lab) -> Check {
    let postgres = Postgres::start()?;
    let member = || {
        let (address, url) = (ports::address()?, postgres.url());
        Server::with(lab, true, |daemon| {
            daemon.with_arguments(&["--listen", &address]).with_variable("NEXUS_RECORD_STORE", &url)
        })
    };
    let mut first = member()?;
    let mut second = member()?;
    (0..10).try_for_each(|number| std::fs::create_dir_all(first.path(&format!("zone/{number}"))))?;
    std::fs::write(first.path("outside"), "text")?;
    second.command(["join", first.ok("share zone")?.trim()]).arg(second.path("zone")).ok()?;
    let token = first.user("bob", "editor", "/")?;
    let client = first.client_via(&format!("{},{}", first.address(), second.address()), &token, "server_timeout=1")?;
    let start = |number| Program::start(&client.point().join(format!("zone/{number}")));
    let mut waiting = (0..10).map(start).collect::<Check<Vec<_>>>()?;
    let mut reader = Program::start(client.point())?;

    nexus_harness::mount::signal(second.daemon.pid()?, Signal::STOP)?;
    waiting.iter_mut().try_for_each(|program| program.send("os.mkdir('new')"))?;
    reader.run("import time; time.sleep(1)")?;
    let began = Instant::now();
    reader.gives("read('outside')", "text")?;
    ensure!(began.elapsed() < Duration::from_secs(10), "the read took {:?}", began.elapsed());

    first.daemon.kill()?;
    nexus_harness::mount::signal(second.daemon.pid()?, Signal::CONT)?;
    wait_until("the client is told why", TIMEOUT, || Ok(client.log()?.contains("may see nothing")))?;
    reader.gives("os.listdir()", "EIO")?;
    drop((waiting, reader));
    stop_after_errors(client)?;
    second.daemon.kill()
}
