//! How daemons and workers confine the commands of jobs, and what becomes of those when either ends.

mod remote;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

use crate::mounts::as_ordinary_user;
use crate::services::TIMEOUT;
use crate::services::fixture::{Volume, refuses};

const CONFINED: &str = include_str!("confined.sh");

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        Case::new("a job is confined, and runs as the Unix user of whoever added it", confinement),
        Case::new("a running job ends with its daemon, and runs again after a restart", daemon_ends),
    ];
    if !lab.servers {
        cases.push(Case::new("a daemon without a mount runs jobs", without_mount));
        cases.push(Case::new("an ordinary user's daemon runs jobs", ordinary_user));
    }
    cases.into_iter().chain(remote::cases()).collect()
}

/// Runs a bash script as a job that may change `dir`. `nexus` makes a command of the submitting user.
fn succeeds(nexus: &dyn Fn(&[&str]) -> Tool, dir: &str, script: &str, arguments: &[&str]) -> Check {
    let submit = nexus(&["job", "submit", "--wait", "--json", "--write", dir, "--", "bash", "-euc", script, "bash"]);
    let ended = submit.args(arguments).run()?;
    if ended.code != 0 {
        let id = status::parse::<Value>(&ended.out).map(|job| job.get("id").map(ToString::to_string));
        let output = nexus(&["job", "logs", &id.ok().flatten().unwrap_or_default()]).run()?;
        fail!("the job has failed: {ended:?}\n{}", output.out);
    }
    Ok(())
}

/// Submits a job whose first attempt adds a line to `app/result`, and then waits for the file `gate` on the host.
fn start_gated(volume: &Volume, gate: &Path) -> Check<String> {
    let script = r#"echo $NEXUS_ATTEMPT >>"$1"; echo started
        while [ $NEXUS_ATTEMPT = 1 ] && [ ! -e "$0" ]; do sleep 0.1; done"#;
    let submit = "job submit --json --write app --retries 5 --backoff 1s -- sh -c".split(' ');
    let tool = volume.command(submit).arg(script).arg(gate).arg(volume.root.path("app/result"));
    let id = status::parse::<Value>(&tool.ok()?)?.get("id").map(ToString::to_string).unwrap_or_default();
    wait_until("the job starts", TIMEOUT, || Ok(volume.ok(&format!("job logs {id}"))?.contains("started")))?;
    Ok(id)
}

/// Waits for such a job, and checks that only a later attempt has had an effect, once.
fn finishes_once(volume: &Volume, id: &str, first_outcome: &str) -> Check {
    volume.prints(&format!("job wait {id}"), &[&format!("attempt 1: {first_outcome}")])?;
    let result = volume.root.sh("cat app/result && rm app/result")?;
    ensure!(result.lines().count() == 1 && result != "1\n", "the attempts that have had an effect: {result:?}");
    Ok(())
}

/// Waits until no process has `gate` as an argument.
fn await_no_process(gate: &Path) -> Check {
    let has_it = |line: Vec<u8>| line.split(|byte| *byte == 0).any(|word| word == gate.as_os_str().as_encoded_bytes());
    wait_until("the job's processes end", TIMEOUT, || {
        Ok(!fs::read_dir("/proc")?.flatten().any(|process| fs::read(process.path().join("cmdline")).is_ok_and(has_it)))
    })
}

/// Checks the jobs of the owner, of a user with a Unix id, and of one without. None may read the files in `hidden`.
fn check_confinement(volume: &Volume, hidden: &[&Path]) -> Check {
    volume.root.sh("mkdir app; mkdir -m 777 app/open; echo root >app/program; echo hidden >secret")?;
    volume.all(&["user add bob --level operator --uid 40001", "user add eve --level operator"])?;
    volume.all(&["grant bob editor app", "grant eve editor app"])?;
    let (app, root_only) = (volume.root.path("app").display().to_string(), volume.outside("root-only"));
    Tool::shell("umask 077; echo secret >root-only").within(volume.scratch.path()).ok()?;
    let private = [volume.mount.data().join("services"), volume.root.path("secret")];
    let hidden: Vec<_> = hidden.iter().map(|path| path.to_path_buf()).chain(private).collect();

    for (user, uid) in [(None, "0"), (Some("bob"), "40001"), (Some("eve"), "65534")] {
        let token = user.map(|user| volume.token(user)).transpose()?;
        let nexus = |words: &[&str]| token.iter().fold(volume.command(words), |it, token| it.env("NEXUS_TOKEN", token));
        let hidden = hidden.iter().chain(user.and(Some(&root_only))).filter_map(|path| path.to_str());
        succeeds(&nexus, &app, CONFINED, &[uid, &app].into_iter().chain(hidden).collect::<Vec<_>>())?;
        let made = volume.root.path(format!("app/open/by-{uid}")).metadata()?;
        let (owner, is_setuid) = (made.uid().to_string(), made.mode() & 0o4000 != 0);
        ensure!(owner == uid && is_setuid == user.is_none(), "{user:?} made a file of {owner}, setuid: {is_setuid}");
    }
    let program = volume.root.path("app/program").metadata()?;
    ensure!((program.uid(), program.mode() & 0o7777) == (0, 0o755), "root's file has become {program:?}");
    volume.root.has("app/program", "root\n0\n65534\n")
}

fn confinement(lab: &Lab) -> Check {
    let volume = Volume::with(lab, |mount| mount.with_variable("DAEMON_SECRET", "hunter2"))?;
    check_confinement(&volume, &[])?;

    let script = r#"[ "$0" = /run/nexus/script/pinned.sh ] && ! touch "$0" && ! touch /run/nexus/new"#;
    fs::write(volume.outside("pinned.sh"), script)?;
    volume.ok("job submit --wait --write app -- sh ../pinned.sh")?;
    volume.refuses("job submit --wait --write app -- no-such-program", "no such program in the sandbox")?;
    let gate = volume.outside("gate");
    let stubborn = "job submit --wait --write app --timeout 1s -- sh -c".split(' ');
    let stubborn = volume.command(stubborn).arg("trap '' TERM; (sleep 600; :) & sleep 600").arg(&gate);
    refuses(stubborn, "timed out")?;
    await_no_process(&gate)?;
    volume.finish()
}

fn daemon_ends(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    let gate = volume.outside("gate");
    volume.root.sh("mkdir app")?;
    for (stop, outcome) in [(Volume::stop as fn(&mut Volume) -> Check, "interrupted"), (Volume::kill, "lease lost")] {
        let id = start_gated(&volume, &gate)?;
        stop(&mut volume)?;
        await_no_process(&gate)?;
        volume.mount.start()?;
        finishes_once(&volume, &id, outcome)?;
    }
    volume.finish()
}

fn without_mount(lab: &Lab) -> Check {
    let (server, point) = (Server::start(lab)?, Path::new("/mnt/nexus"));
    let existed = point.exists();
    succeeds(&|words| server.command(words), "/", r#"[ "$PWD" = /mnt/nexus ]; echo done >result"#, &[])?;
    ensure!(server.ok("cat /result")? == "done\n", "the job's file is wrong");
    ensure!(point.exists() == existed, "the job's mount point was created on the host");

    server.command("job submit --write / -- sh -c".split(' ')).arg("echo started; sleep 600").ok()?;
    wait_until("the job starts", TIMEOUT, || Ok(server.ok("job logs 2")?.contains("started")))?;
    server.finish([])
}

fn ordinary_user(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "user")?;
    let tool = as_ordinary_user(lab, &scratch).args(["bash", "-c", include_str!("ordinary_user.sh")]);
    tool.env("CONFINED", CONFINED).timeout_s(120).run()?.check()
}
