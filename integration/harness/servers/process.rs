//! A server's process together with its children, which can be stopped, killed, suspended and started again.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::failure::{Check, During, fail};
use crate::mount::{is_all, signal};
use crate::tool::wait_until;

/// How long a server may take to start or stop.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A command, and its process while it runs.
pub struct Process {
    command: Command,
    log: PathBuf,
    /// What the server logs once it accepts connections.
    ready: &'static str,
    child: Option<Child>,
}

impl Process {
    /// Starts `command` with its output in `log`, and waits until that contains `ready`.
    pub fn start(command: Command, log: PathBuf, ready: &'static str) -> Check<Process> {
        let mut process = Process { command, log, ready, child: None };
        process.restart()?;
        Ok(process)
    }

    /// Starts the server, which must not be running.
    pub(super) fn restart(&mut self) -> Check {
        let name = self.command.get_program().display().to_string();
        if self.child.is_some() {
            fail!("{name} is still running");
        }
        let log = File::create(&self.log)?;
        self.command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = self.child.insert(self.command.spawn().during(format!("cannot start {name}"))?);
        wait_until("the server is ready", TIMEOUT, || {
            let (status, output) = (child.try_wait()?, fs::read_to_string(&self.log)?);
            match status {
                Some(status) => fail!("{name} ended with {status}: {output}"),
                None => Ok(output.contains(self.ready)),
            }
        })
    }

    /// Sends the signal that asks the server to exit, and waits until it has.
    pub fn stop(&mut self, request: Signal) -> Check {
        self.resume()?;
        if let Some(child) = self.child.as_mut()
            && child.try_wait()?.is_none()
        {
            signal(child.id(), request)?;
            wait_until("the server exits", TIMEOUT, || Ok(child.try_wait()?.is_some()))?;
        }
        self.child = None;
        Ok(())
    }

    /// Kills all the server's processes.
    pub(super) fn kill(&mut self) -> Check {
        self.pause()?;
        for pid in self.pids()?.into_iter().rev() {
            send(pid, Signal::KILL, &['Z'])?;
        }
        self.child.take().map(|mut child| child.wait()).transpose()?;
        Ok(())
    }

    /// Suspends all the server's processes.
    pub(super) fn pause(&self) -> Check {
        // The parent goes first, so that it starts no more children.
        self.child.iter().try_for_each(|child| send(child.id(), Signal::STOP, &['T', 'Z']))?;
        self.pids()?.into_iter().try_for_each(|pid| send(pid, Signal::STOP, &['T', 'Z']))
    }

    /// Lets suspended processes continue.
    pub(super) fn resume(&self) -> Check {
        for pid in self.pids()?.into_iter().rev() {
            // A child may have exited since it was listed.
            let _ = signal(pid, Signal::CONT);
        }
        Ok(())
    }

    /// The server's process, followed by its children.
    fn pids(&self) -> Check<Vec<u32>> {
        let Some(child) = &self.child else { return Ok(Vec::new()) };
        let parent_of = |pid: u32| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse::<u32>().ok()
        };
        let all = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        Ok([child.id()].into_iter().chain(all.filter(|pid| parent_of(*pid) == Some(child.id()))).collect())
    }
}

/// Sends a signal, and waits until the process is in one of `states`.
fn send(pid: u32, what: Signal, states: &[char]) -> Check {
    signal(pid, what)?;
    wait_until("the signal takes effect", TIMEOUT, || is_all(pid, states))
}
