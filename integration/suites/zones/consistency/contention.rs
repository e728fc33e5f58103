//! Programs that race with each other across nodes, and programs that are killed while they wait.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use crate::zones::{Cluster, PROMPT, TIMEOUT, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};

/// Runs one scenario of `crowd.py` on three nodes.
pub fn together(lab: &Lab, what: &str) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let crowd = Tool::python(include_str!("crowd.py")).args([what, lab.shorten("40", "100")]);
    crowd.args(cluster.nodes.iter().map(|node| &node.zone)).ok()?;
    cluster.finish()
}

/// Without a quorum, a signal ends a process that waits for a change, and no lock or open file is left behind.
pub fn killed(lab: &Lab) -> Check {
    const CALLS: [&str; 6] = [
        "os.mkdir('new')",
        "os.open('new', os.O_CREAT)",
        "os.write(f, b'x'); os.fsync(f)",
        "os.write(f, b'x'); signal.pause()",
        "fcntl.flock(f, fcntl.LOCK_EX)",
        "fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB)",
    ];
    let cluster = Cluster::customised(lab, 2, |mount| mount.with_options("zone_timeout=100,consistency=relaxed"))?;
    let (alice, bob) = (cluster.at(0)?, cluster.at(1)?);
    let mut programs = Vec::new();
    for (number, call) in CALLS.iter().enumerate() {
        let dir = alice.path(&number.to_string());
        fs::create_dir(&dir)?;
        let program = format!(
            "import fcntl, os, signal; f = os.open('f', os.O_CREAT | os.O_RDWR); signal.alarm(120)\n\
             print(flush=True); os.read(0, 1); {call}"
        );
        let mut python = Command::new("python3");
        let python = python.args(["-c", &program]).current_dir(dir);
        let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let Some(out) = child.stdout.take() else { fail!("no stdout") };
        BufReader::new(out).read_line(&mut String::new())?;
        programs.push(child);
    }
    signal(bob.mount.pid()?, Signal::STOP)?;
    programs.iter_mut().for_each(|child| drop(child.stdin.take()));
    // Readers do not wait for pending writes.
    let read = Tool::shell("until grep x 2/f && grep x 3/f; do :; done").within(&alice.zone);
    read.timeout_s(2 * PROMPT.as_secs()).ok()?;
    programs.iter().try_for_each(|child| signal(child.id(), Signal::TERM))?;
    for (child, call) in programs.iter_mut().zip(CALLS) {
        wait_until("the program has exited", PROMPT, || Ok(child.try_wait()?.is_some())).during(call)?;
    }
    let next = Tool::shell("printf y 1<> 2/f").within(&alice.zone);
    let next = std::thread::spawn(|| next.ok());
    signal(bob.mount.pid()?, Signal::CONT)?;
    ensure!(matches!(next.join(), Ok(Ok(_))), "the next program could not write");
    let locks = "import fcntl; fcntl.flock(open('4/f'), fcntl.LOCK_EX); fcntl.lockf(open('5/f', 'w'), fcntl.LOCK_EX)";
    Tool::python(locks).within(&bob.zone).timeout_s(TIMEOUT.as_secs()).ok()?;
    cluster.agree(TIMEOUT)?;
    expect(&bob.path("2/f"), b"y")?;
    expect(&bob.path("3/f"), b"x")?;
    cluster.finish()
}

/// A share races with a writer that `share` cannot see (another user's, or one that has just opened its file). Either
/// the share or the write fails. A directory that is moved in meanwhile ends up in exactly one place.
pub fn shared_meanwhile(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 1)?;
    let node = cluster.at(0)?;
    for (around, name) in [(node.mount.point(), "outer"), (&node.zone, "inner")] {
        let dir = around.join(name);
        fs::create_dir_all(dir.join("sub"))?;
        let mut file = fs::File::create(dir.join("sub/open"))?;
        let stop = AtomicBool::new(false);
        let bring = || -> Check<u32> {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                let from = around.join(count.to_string());
                fs::create_dir(&from)?;
                // The rename fails once it crosses a zone boundary.
                let _ = fs::rename(from, dir.join(format!("sub/{count}")));
                count += 1;
            }
            Ok(count)
        };
        let (shared, brought) = std::thread::scope(|scope| {
            let bringing = scope.spawn(bring);
            let blind = Tool::new("unshare").args(["--pid", "--fork", "--mount-proc"]).arg(&lab.binary);
            let shared = blind.arg("share").arg(&dir).run();
            stop.store(true, Ordering::Relaxed);
            (shared, bringing.join())
        });
        let (shared, Ok(brought)) = (shared?, brought) else { fail!("a thread has panicked") };
        ensure!(shared.code == 0 || shared.err.contains("open on this node"), "{shared:?}");
        if file.write_all(b"late").and_then(|()| file.sync_all()).is_ok() {
            expect(&dir.join("sub/open"), b"late")?;
        }
        for name in (0..brought?).map(|number| number.to_string()) {
            ensure!(
                around.join(&name).exists() != dir.join("sub").join(&name).exists(),
                "{name} is lost or duplicated"
            );
        }
    }
    cluster.finish()
}
