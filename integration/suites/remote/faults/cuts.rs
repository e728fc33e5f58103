//! Connections that break while changes are in flight.

use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::remote::{Link, Proxy, TIMEOUT};
use nexus_harness::tool::wait_until;

use super::{LONG_LEASE, Program, server_with_lease};

/// The changes that `repeat` can make.
const CHANGES: [&str; 4] = ["append", "mkdir", "rename", "create"];
/// How long traffic is held back before a cut, so that every program has a request in flight.
const STALL: Duration = Duration::from_millis(40);

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("changes take effect once and locks survive while connections are cut", |lab| cut(lab, 8)),
        Case::new("changes take effect once across sixty cuts", |lab| cut(lab, 60)).long(),
    ]
}

fn cut(lab: &Lab, cuts: usize) -> Check {
    let server = server_with_lease(lab, LONG_LEASE)?;
    let (token, proxy) = (server.user("bob", "editor", "/")?, Proxy::start(server.address())?);
    let client = server.client_via(proxy.address(), &token, "")?;
    let (mut holder, mut local) = (Program::start(client.point())?, Program::start(server.daemon.point())?);
    let open = "f, g, h = hold('f'), hold('g'), hold('h')";
    holder.run(&format!("{open}; lock('fcntl', f); lock('flock', g)"))?;
    local.run(&format!("{open}; lock('fcntl', h)"))?;
    let mut waiter = Program::start(client.point())?;
    waiter.blocks_in("lock('fcntl', hold('h'), wait=True)")?;

    let mut workers = Vec::new();
    for change in CHANGES {
        let mut worker = Program::start(client.point())?;
        worker.run(&format!("os.mkdir('{change}')"))?;
        worker.send(&format!("repeat('{change}')"))?;
        workers.push((change, worker));
    }
    for round in 0..cuts {
        // Shows that the client is connected, and lets the workers get on.
        holder.run(&format!("store(f, '{round}')"))?;
        // Most cuts lose replies, and the others requests.
        proxy.set(if round % 4 == 3 { Link::Stalled } else { Link::RepliesStalled });
        std::thread::sleep(STALL);
        let connections = proxy.connections();
        proxy.cut();
        proxy.set(Link::Up);
        local.gives("lock('fcntl', f)", "EAGAIN")?;
        local.gives("lock('flock', g)", "EAGAIN")?;
        wait_until("the client connects again", TIMEOUT, || Ok(proxy.connections() > connections))?;
    }
    for (change, mut worker) in workers {
        let answer = worker.stop_loop()?;
        let count: u64 = answer.parse().during(format!("{change} gave {answer}"))?;
        local.run(&format!("verify('{change}', {count})"))?;
    }
    local.run("lock('fcntl', h, 'UN')")?;
    waiter.ends_with("ok")?;
    drop((holder, waiter));
    local.run("lock('fcntl', f, wait=True); lock('flock', g, wait=True); lock('fcntl', h, wait=True)")?;
    drop(local);
    server.finish([client])
}
