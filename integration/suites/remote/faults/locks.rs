//! Locks across clients and the server's own mount, and what happens to those of a client that is away.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::remote::{Link, Proxy};
use rustix::process::Signal;

use super::consistency::in_all_pairs;
use super::{LONG_LEASE, Program, server_with_lease, stop_after_errors};

/// A lease that a case waits out. A client that is not away must get to renew it on a busy machine.
const SHORT_LEASE: &str = "4s";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("fcntl locks hold across all mounts", |lab| in_all_pairs(lab, |a, b| contend("fcntl", a, b))),
        Case::new("flock locks hold across all mounts", |lab| in_all_pairs(lab, |a, b| contend("flock", a, b))).long(),
        Case::new("a suspended client holds nobody up, and keeps its lock within the lease", within_lease),
        Case::new("a client behind a stalled link loses its locks with its lease", |lab| past_lease(lab, false)),
        Case::new("a suspended client loses its locks with its lease", |lab| past_lease(lab, true)).long(),
    ]
}

fn contend(kind: &str, holder: &mut Program, waiter: &mut Program) -> Check {
    let open = format!("k = '{kind}'; f = hold('f')");
    holder.run(&format!("{open}; put(f, 'old'); lock(k, f, 'SH')"))?;
    waiter.run(&format!("{open}; lock(k, f, 'SH')"))?;
    waiter.gives("get(f)", "old")?;
    waiter.run("lock(k, f, 'UN')")?;
    waiter.gives("lock(k, f)", "EAGAIN")?;
    holder.run("lock(k, f)")?;
    waiter.gives("lock(k, f, 'SH')", "EAGAIN")?;

    waiter.blocks_in("lock(k, f, wait=True)")?;
    waiter.interrupt()?;
    waiter.ends_with("EINTR")?;
    // The interrupted wait must not be granted later.
    holder.run("lock(k, f, 'UN'); lock(k, f)")?;

    waiter.blocks_in("lock(k, f, wait=True)")?;
    holder.run("put(f, 'new'); lock(k, f, 'UN')")?;
    waiter.ends_with("ok")?;
    waiter.gives("get(f)", "new").during("what was written under the lock")?;
    holder.gives("lock(k, f)", "EAGAIN")?;
    waiter.run("os.close(f)")?;
    holder.run("lock(k, f, wait=True)")
}

fn within_lease(lab: &Lab) -> Check {
    let server = server_with_lease(lab, LONG_LEASE)?;
    let token = server.user("bob", "editor", "/")?;
    let (away, present) = (server.client(&token)?, server.client(&token)?);
    let (mut holder, mut other) = (Program::start(away.point())?, Program::start(present.point())?);
    let mut local = Program::start(server.daemon.point())?;
    holder.run("os.mkdir('d'); write('d/f', 'old'); read('d/f'); f = hold('locked'); lock('fcntl', f)")?;

    signal(away.pid()?, Signal::STOP)?;
    other.run("write('d/f', 'mid'); os.rename('d', 'e')")?;
    local.run("os.mkdir('d'); write('d/f', 'new')")?;
    other.gives("f = hold('locked'); lock('fcntl', f)", "EAGAIN")?;
    signal(away.pid()?, Signal::CONT)?;

    holder.gives("read('d/f'), read('e/f')", "('new', 'mid')")?;
    holder.run("store(f, 'mine')")?;
    other.blocks_in("lock('fcntl', f, wait=True)")?;
    holder.kill()?;
    other.ends_with("ok")?;
    other.gives("get(f)", "mine")?;
    drop((other, local));
    server.finish([away, present])
}

fn past_lease(lab: &Lab, is_suspended: bool) -> Check {
    let server = server_with_lease(lab, SHORT_LEASE)?;
    let (token, proxy) = (server.user("bob", "editor", "/")?, Proxy::start(server.address())?);
    let client = server.client_via(proxy.address(), &token, "")?;
    let (mut holder, mut local) = (Program::start(client.point())?, Program::start(server.daemon.point())?);
    let open = "f, g, plain = hold('f'), hold('g'), hold('plain')";
    local.run(open)?;
    holder.run(&format!("{open}; lock('fcntl', f); lock('flock', g); store(f, 'old'); store(plain, 'old')"))?;

    if is_suspended {
        signal(client.pid()?, Signal::STOP)?
    } else {
        proxy.set(Link::Stalled)
    }
    // This write is under way when the lock is lost, so it must never be applied.
    holder.blocks_in("store(f, 'late')")?;
    local.run("lock('fcntl', f, wait=True); lock('flock', g, wait=True); store(f, 'new'); store(plain, 'new')")?;
    signal(client.pid()?, Signal::CONT)?;
    proxy.set(Link::Up);

    holder.ends_with("EIO")?;
    for call in ["put(f, 'late')", "put(g, 'late')", "get(f)", "os.fsync(g)", "lock('fcntl', f)"] {
        holder.gives(call, "EIO")?;
    }
    holder.gives("get(plain)", "new")?;
    holder.run("store(plain, 'end')")?;
    local.gives("get(f), get(g), get(plain)", "('new', '', 'end')")?;
    holder.gives("again = hold('f'); lock('fcntl', again)", "EAGAIN")?;
    drop(local);
    holder.run("lock('fcntl', again, wait=True); store(again, 'end')")?;
    drop(holder);
    stop_after_errors(client)?;
    server.finish([])
}
