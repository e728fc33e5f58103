//! A delegation whose server or client dies, or whose changes fail after their calls have returned.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::remote::{Link, Proxy, Server, TIMEOUT};
use nexus_harness::tool::{Tool, wait_until};

/// Creates and renames files, and logs each, until the file in its argument exists. Prints how many. It also writes to
/// files without a name, which end with the server.
const WORK: &str = "
import errno, os, sys
count, scratch = 0, None
with open('log', 'ab', 0) as log:
    while not os.path.exists(sys.argv[1]):
        folder = f'd{count % 20}'
        os.makedirs(folder, exist_ok=True)
        with open(f'{folder}/new', 'w') as file:
            file.write(str(count))
        os.rename(f'{folder}/new', f'{folder}/{count}')
        log.write(b'%d\\n' % count)
        count += 1
        try:
            if scratch is None:
                scratch = os.open(f'scratch{count}', os.O_CREAT | os.O_WRONLY)
                os.unlink(f'scratch{count}')
            os.write(scratch, b'temporary')
        except OSError as error:
            assert error.errno == errno.ESTALE, error
            scratch = None
    os.fsync(log.fileno())
print(count)";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("workspaces: delegated changes survive kills of the server", killed_server).proves(Invariant(21)),
        Case::new("workspaces: a server that stops collects its clients' changes", stopped_server),
        Case::new("workspaces: a killed client leaves a branch that is not merged by accident", killed_client)
            .proves(Invariant(21)),
        Case::new("workspaces: a failed change surfaces at fsync and unmount, and blocks the merge", failed_change)
            .proves(Invariant(21)),
        Case::new("workspaces: a client that is refused with a request in flight reports no loss", refused_client),
        Case::new("workspaces: an absent client's late changes overwrite no newer ones", absent_client_and_writer)
            .proves(Invariant(21)),
        Case::new("workspaces: readers are warned of an absent client, and cost it nothing", absent_client_and_reader),
        Case::new("workspaces: a file that a dead client had open is not merged by accident", abandoned_file),
        Case::new("workspaces: a slow client keeps writers out until it has sent its changes", slow_client),
        Case::new("workspaces: the client of a removed branch does not fence that of its namesake", namesake),
    ]
}

/// A client with the delegation of the branch `task`, behind a proxy.
struct Delegated {
    client: Mount,
    proxy: Proxy,
    server: Server,
}

impl Delegated {
    fn start(lab: &Lab) -> Check<Delegated> {
        Delegated::with_lease(lab, "5s")
    }

    fn with_lease(lab: &Lab, lease: &str) -> Check<Delegated> {
        let server = Server::with(lab, false, |daemon| daemon.with_arguments(&["--lease", lease]))?;
        server.ok("branch create / task")?;
        server.user("bob", "viewer", "/")?;
        server.grant("bob", "editor", "/")?;
        let proxy = Proxy::start(server.address())?;
        let client = server.client_via(proxy.address(), &server.token("bob --branch task")?, "delegate")?;
        Ok(Delegated { client, proxy, server })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.client.point().join(name)
    }

    /// Creates `sent`, and then `held`, whose requests stay in the proxy.
    fn write_while_stalled(&self) -> Check<File> {
        fs::write(self.path("sent"), "sent")?;
        wait_until("the server has the file", TIMEOUT, || {
            fs::write(self.path("busy"), "")?;
            Ok(self.server.ok("log --op write")?.contains("sent"))
        })?;
        // A reservation lasts only while changes keep coming.
        fs::write(self.path("busy"), "")?;
        self.proxy.set(Link::Stalled);
        let mut held = File::create(self.path("held"))?;
        held.write_all(b"held")?;
        Ok(held)
    }

    fn check_nothing_is_lost(mut self) -> Check {
        self.proxy.set(Link::Up);
        File::open(self.path("held"))?.sync_all()?;
        self.client.stop()?;
        let shown = self.server.command(["diff", "task"]).run()?;
        ensure!(shown.err.is_empty(), "diff still warns: {shown:?}");
        self.server.ok("merge task")?;
        ensure!(self.server.ok("cat /held")? == "held", "the late change is missing");
        self.server.finish([])
    }

    fn check_merge_is_blocked(&self) -> Check {
        let is_blocked = || Ok(self.server.command(["merge", "task"]).run()?.err.contains("--accept-incomplete"));
        wait_until("the merge is refused as incomplete", TIMEOUT, is_blocked)?;
        let preview = self.server.command(["merge", "task", "--dry-run"]).run()?;
        ensure!(preview.err.contains("--accept-incomplete"), "the dry run does not say so: {preview:?}");
        for command in ["merge task --commits", "branch rm task --if-merged"] {
            let refused = self.server.command(command.split(' ')).run()?;
            ensure!(refused.code != 0 && refused.err.contains("is incomplete"), "{command}: {refused:?}");
        }
        let names = self.server.ok("ls /")?;
        ensure!(names.is_empty(), "the branch was merged: {names}");
        let listed = self.server.ok("branch ls --json")?;
        ensure!(listed.contains("user:bob"), "the list does not say that it is incomplete: {listed}");
        self.server.ok("merge task --accept-incomplete")?;
        let names = self.server.ok("ls /")?;
        ensure!(names.contains("sent") && !names.contains("held"), "the merge has brought {names}");
        Ok(())
    }
}

fn killed_server(lab: &Lab) -> Check {
    let mut run = Delegated::start(lab)?;
    let stop = run.server.scratch.path().join("stop");
    // In another process, since a child of this one would wait for the server to close the inherited files.
    let work = Tool::python(WORK).arg(&stop).within(run.client.point());
    let worker = std::thread::spawn(move || work.ok());
    for _ in 0..lab.shorten(4, 30) {
        let before = run.proxy.pieces_sent();
        wait_until("the client works", TIMEOUT, || Ok(worker.is_finished() || run.proxy.pieces_sent() > before + 100))?;
        run.server.daemon.kill()?;
        run.server.restart()?;
    }
    fs::write(stop, "")?;
    let output = worker.join().map_err(|_| std::io::Error::other("the worker has panicked"))??;
    let count: usize = output.trim().parse().map_err(std::io::Error::other)?;
    run.client.stop()?;
    run.server.ok("merge task")?;
    let merged = run.server.client(&run.server.admin("reader")?)?;
    let expected: String = (0..count).map(|number| format!("{number}\n")).collect();
    ensure!(fs::read_to_string(merged.point().join("log"))? == expected, "the log does not have each line once");
    for number in 0..count {
        let found = fs::read_to_string(merged.point().join(format!("d{}/{number}", number % 20)))?;
        ensure!(found == number.to_string(), "file {number} has {found:?}");
    }
    run.client.check_log()?;
    run.server.finish([merged])
}

fn stopped_server(lab: &Lab) -> Check {
    let mut run = Delegated::start(lab)?;
    fs::write(run.path("last"), "content")?;
    run.server.daemon.stop()?;
    run.client.kill()?;
    run.server.restart()?;
    run.server.ok("merge task")?;
    ensure!(run.server.ok("cat /last")? == "content", "the last change is missing");
    run.server.finish([])
}

fn killed_client(lab: &Lab) -> Check {
    let mut run = Delegated::start(lab)?;
    drop(run.write_while_stalled()?);
    let mut daemon = run.client.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    let unmounted = run.client.program().arg("umount").arg(run.client.point()).run()?;
    ensure!(unmounted.code == 0 && unmounted.err.contains("may be lost"), "{unmounted:?}");
    run.proxy.set(Link::Down);
    run.check_merge_is_blocked()?;
    run.server.finish([])
}

fn abandoned_file(lab: &Lab) -> Check {
    let mut run = Delegated::start(lab)?;
    run.client.stop()?;
    // Without a delegation, nothing else marks the branch.
    let token = run.server.token("bob --branch task")?;
    let mut client = run.server.client(&token)?;
    let mut file = File::create(client.point().join("report"))?;
    file.write_all(b"half")?;
    file.sync_all()?;
    let mut daemon = client.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    drop(file);
    client.program().arg("umount").arg(client.point()).run()?;
    run.server.daemon.kill()?;
    run.server.restart()?;
    let refused = run.server.command(["merge", "task"]).run()?;
    ensure!(
        refused.code != 0 && refused.err.contains("is incomplete") && refused.err.contains("report"),
        "{refused:?}"
    );
    let successor = run.server.client(&token)?;
    fs::write(successor.point().join("report"), "whole")?;
    run.server.ok("merge task")?;
    ensure!(run.server.ok("cat /report")? == "whole", "the rewritten file was not merged");
    run.server.finish([successor])
}

fn failed_change(lab: &Lab) -> Check {
    let mut run = Delegated::start(lab)?;
    let held = run.write_while_stalled()?;
    run.server.ok("revoke bob editor /")?;
    run.proxy.set(Link::Up);
    ensure!(held.sync_all().is_err(), "fsync has succeeded");
    drop(held);
    run.server.grant("bob", "editor", "/")?;
    ensure!(fs::write(run.path("later"), "").is_err(), "a later change was taken");
    let status = run.client.program().arg("status").arg(run.client.point()).run()?;
    ensure!(status.code != 0 && status.out.contains("changes are lost"), "{status:?}");
    ensure!(status.out.contains("mount again"), "{status:?}");
    let unmounted = run.client.program().arg("umount").arg(run.client.point()).run()?;
    ensure!(unmounted.code != 0 && unmounted.err.contains("are lost"), "{unmounted:?}");
    ensure!(run.client.ended().is_err(), "the daemon has exited successfully");
    run.check_merge_is_blocked()?;
    run.server.finish([])
}

fn refused_client(lab: &Lab) -> Check {
    let mut run = Delegated::with_lease(lab, "60s")?;
    fs::write(run.path("sent"), "sent")?;
    // The diff ends the reservation, and the sync waits until the client knows that.
    run.server.ok("diff task")?;
    File::open(run.client.point())?.sync_all()?;
    run.proxy.set(Link::Stalled);
    let late = run.path("late");
    let creator = std::thread::spawn(move || fs::create_dir(late));
    run.server.ok("branch set task --ttl 1s")?;
    wait_until("the session has ended", TIMEOUT, || Ok(run.server.daemon.log()?.contains("ending the session")))?;
    run.proxy.set(Link::Up);
    ensure!(creator.join().is_ok_and(|created| created.is_err()), "a change was taken after the expiry");
    run.client.program().arg("umount").arg(run.client.point()).ok()?;
    run.client.ended()?;
    run.server.ok("merge task")?;
    ensure!(run.server.ok("cat /sent")? == "sent", "the change is missing");
    run.server.finish([])
}

fn absent_client_and_writer(lab: &Lab) -> Check {
    for is_session_lost in [false, true] {
        let mut run = Delegated::with_lease(lab, "60s")?;
        drop(run.write_while_stalled()?);
        File::options().write(true).open(run.path("sent"))?.write_all(b"older")?;
        run.proxy.set(Link::Down);
        wait_until("status warns of the unsent changes", TIMEOUT, || {
            Ok(run.client.program().arg("status").arg(run.client.point()).run()?.out.contains("unmounting may lose"))
        })?;
        if is_session_lost {
            run.server.daemon.kill()?;
            run.server.restart()?;
        }
        let mut other = run.server.client(&run.server.token("bob --branch task")?)?;
        fs::write(other.point().join("sent"), "newer")?;
        other.stop()?;
        run.proxy.set(Link::Up);
        let unmounted = run.client.program().arg("umount").arg(run.client.point()).run()?;
        ensure!(unmounted.code != 0 && unmounted.err.contains("are lost"), "{unmounted:?}");
        ensure!(run.client.ended().is_err(), "the daemon has exited successfully");
        run.check_merge_is_blocked()?;
        ensure!(run.server.ok("cat /sent")? == "newer", "the late change was made");
        run.server.finish([])?;
    }
    Ok(())
}

fn absent_client_and_reader(lab: &Lab) -> Check {
    let run = Delegated::with_lease(lab, "60s")?;
    drop(run.write_while_stalled()?);
    run.proxy.set(Link::Down);
    run.server.user("eve", "viewer", "/")?;
    run.server.client(&run.server.token("eve --branch task")?)?.stop()?;
    run.server.ok("ls / --branch task")?;
    // This one may write, and only reads.
    let mut editor = run.server.client(&run.server.token("bob --branch task")?)?;
    ensure!(fs::read_to_string(editor.point().join("sent"))? == "sent", "the editor cannot read");
    drop(File::options().write(true).open(editor.point().join("sent"))?);
    editor.stop()?;
    for review in ["diff task", "merge task --dry-run"] {
        let shown = run.server.command(review.split(' ')).run()?;
        ensure!(shown.err.contains("may lack changes"), "{review} does not warn: {shown:?}");
    }
    run.check_nothing_is_lost()
}

fn slow_client(lab: &Lab) -> Check {
    let run = Delegated::with_lease(lab, "60s")?;
    drop(run.write_while_stalled()?);
    let removed = run.server.command(["rm", "/sent", "--branch", "task"]).run()?;
    ensure!(removed.code != 0 && removed.err.contains("does not answer"), "{removed:?}");
    run.check_nothing_is_lost()
}

fn namesake(lab: &Lab) -> Check {
    let mut run = Delegated::with_lease(lab, "60s")?;
    let token = run.server.token("bob")?;
    run.client.stop()?;
    let old_link = Proxy::start(run.server.address())?;
    let mut old = run.server.client_via(old_link.address(), &token, "branch=task")?;
    old_link.set(Link::Down);
    run.server.daemon.kill()?;
    run.server.restart()?;
    run.server.ok("branch rm task")?;
    run.server.ok("branch create / task")?;
    run.client = run.server.client_via(run.proxy.address(), &token, "branch=task,delegate")?;
    drop(run.write_while_stalled()?);
    run.proxy.set(Link::Down);
    old_link.set(Link::Up);
    ensure!(fs::write(old.point().join("stray"), "").is_err(), "the old client has reached the new branch");
    old.kill()?;
    run.check_nothing_is_lost()
}
