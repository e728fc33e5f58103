//! `nexus-fuse worker`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::ports;
use nexus_harness::tool::{wait_until, without_credentials};
use rustix::process::Signal;

use super::{await_no_process, check_confinement, finishes_once, start_gated, succeeds};
use crate::services::TIMEOUT;
use crate::services::fixture::{Volume, refuses};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a worker runs confined jobs, and survives a restart of its server", runs_jobs),
        Case::new("a worker that is frozen past its lease lands no byte", |lab| is_replaced(lab, Signal::STOP)),
        Case::new("a worker that is killed lands no byte", |lab| is_replaced(lab, Signal::KILL)).long(),
    ]
}

/// A server that runs no jobs itself.
struct Hub {
    volume: Volume,
    address: String,
    token: PathBuf,
}

/// A running worker. Dropping it kills it.
struct Worker {
    process: Child,
    log: PathBuf,
}

impl Hub {
    fn start(lab: &Lab) -> Check<Hub> {
        let address = ports::address()?;
        let volume = Volume::with(lab, |mount| mount.with_arguments(&["--serve", &address]))?;
        volume.all(&["job config --slots 0", "user add workers --level admin"])?;
        let token = volume.outside("token");
        fs::write(&token, volume.token("workers")?)?;
        Ok(Hub { volume, address, token })
    }

    fn worker(&self, lab: &Lab, name: &str, addresses: &str) -> Check<Worker> {
        let (mut command, log) = (without_credentials("setpriv"), self.volume.outside(&format!("{name}.log")));
        command.args(["--pdeathsig", "KILL"]).arg(&lab.binary).args(["worker", "--name", name, "--server", addresses]);
        command.arg("--token-file").arg(&self.token).env("DAEMON_SECRET", "hunter2");
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?;
        Ok(Worker { process, log })
    }
}

impl Worker {
    fn await_log(&self, text: &str) -> Check {
        wait_until(&format!("the worker logs {text:?}"), TIMEOUT, || Ok(fs::read_to_string(&self.log)?.contains(text)))
    }

    fn terminate(mut self) -> Check {
        signal(self.process.id(), Signal::TERM)?;
        wait_until("the worker exits", TIMEOUT, || Ok(self.process.try_wait()?.is_some()))?;
        ensure!(self.process.wait()?.success(), "the worker has failed: {}", fs::read_to_string(&self.log)?);
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn runs_jobs(lab: &Lab) -> Check {
    let mut hub = Hub::start(lab)?;
    let worker = hub.worker(lab, "first", &format!("{},{}", ports::address()?, hub.address))?;
    check_confinement(&hub.volume, &[&hub.token])?;
    let with_token = |token: &str, line: &str| hub.volume.with_token(token, line).args(["--server", &hub.address]);
    let token = hub.volume.token("bob")?;
    refuses(with_token(&token, "worker"), "admin")?;
    let pin = token.split_once('.').unwrap_or_default().1;
    refuses(with_token(&format!("nxs_unknown.{pin}"), "worker"), "refused")?;
    refuses(with_token(&format!("nxj_unknown.{pin}"), "ls /"), "attempt has ended")?;

    hub.volume.restart()?;
    let (volume, gate) = (&hub.volume, hub.volume.outside("gate"));
    // The file is still open when the command exits.
    succeeds(
        &|words| volume.command(words),
        "app",
        r#"exec head -c 3000000 /dev/zero >"$1""#,
        &[&volume.root.path("app/big").to_string_lossy()],
    )?;
    ensure!(fs::read(volume.root.path("app/big"))? == vec![0; 3_000_000], "the job's file is not complete");

    let id = start_gated(volume, &gate)?;
    worker.terminate()?;
    await_no_process(&gate)?;
    volume.ok("job config --slots 1")?;
    finishes_once(volume, &id, "interrupted")?;
    hub.volume.finish()
}

fn is_replaced(lab: &Lab, by: Signal) -> Check {
    let hub = Hub::start(lab)?;
    let (volume, gate) = (&hub.volume, hub.volume.outside("gate"));
    volume.root.sh("mkdir app")?;
    volume.ok("job config --lease 2s")?;
    let first = hub.worker(lab, "first", &hub.address)?;
    let id = start_gated(volume, &gate)?;
    signal(first.process.id(), by)?;
    // This applies to later attempts, which a busy machine must not end.
    volume.ok("job config --lease 1m")?;
    let second = hub.worker(lab, "second", &hub.address)?;
    volume.ok(&format!("job wait {id}"))?;
    if by == Signal::STOP {
        fs::write(&gate, "")?;
        signal(first.process.id(), Signal::CONT)?;
        first.await_log(&format!("attempt 1 of job {id}:"))?;
        first.terminate()?;
    }
    await_no_process(&gate)?;
    finishes_once(volume, &id, "lease lost")?;
    second.terminate()?;
    hub.volume.finish()
}
