//! Starts, suspends, kills and reaps the client processes of one round.

use std::fs;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::storm::client::ClientArgs;
use crate::storm::journal::{ExitReason, Journal};
use crate::storm::linux;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::mount::signal;
use nexus_harness::tool::wait_until;

/// The errors that a call may return once the mount is gone: ENOTCONN, ECONNABORTED, EIO, EINTR (the process is being
/// killed), EROFS (the daemon is closing its volume), ECANCELED (a ring held the request when its thread died), and
/// EAGAIN (Linux was copying the request into that thread's memory; it logs "Copy to ring failed: -11").
const LOST_MOUNT_ERRNOS: [i32; 7] = [107, 103, 5, 4, 30, 125, 11];

/// A client process.
struct Client {
    child: Child,
    dir: String,
    journal: PathBuf,
    is_stopped: bool,
    was_killed: bool,
    ended: Option<ExitStatus>,
}

/// All clients of a round. They are killed on drop.
pub struct Clients {
    clients: Vec<Client>,
    stop: PathBuf,
}

/// Each client's directory name and journal.
pub type Journals = Vec<(String, Journal)>;

impl Clients {
    /// Starts a client for each of `args`, all with the same stop file.
    pub fn start(program: &Path, args: &[ClientArgs], stop: &Path) -> Check<Clients> {
        let mut pool = Clients { clients: Vec::new(), stop: stop.to_owned() };

        for one in args {
            let mut command = Command::new(program);
            command.arg("storm-client").args(one.to_strings());
            command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
            pool.clients.push(Client {
                child: command.spawn()?,
                dir: one.dir.clone(),
                journal: one.journal.clone(),
                is_stopped: false,
                was_killed: false,
                ended: None,
            });
        }
        Ok(pool)
    }

    /// The number of clients.
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// The total size of all journals, as a measure of progress.
    pub fn progress(&self) -> u64 {
        self.clients.iter().filter_map(|client| fs::metadata(&client.journal).ok()).map(|meta| meta.len()).sum()
    }

    /// The number of clients that have created their directory.
    pub fn begun(&self) -> usize {
        let has_begun = |client: &&Client| fs::metadata(&client.journal).is_ok_and(|meta| meta.len() > 10);
        self.clients.iter().filter(has_begun).count()
    }

    /// Suspends a running client, or resumes a suspended one.
    pub fn stop_or_continue(&mut self, number: u64) -> Check {
        let count = self.clients.len() as u64;
        let Some(client) = self.clients.get_mut(number.checked_rem(count).unwrap_or(0) as usize) else { return Ok(()) };
        if client.is_running()? {
            signal(client.child.id(), if client.is_stopped { Signal::CONT } else { Signal::STOP })?;
            client.is_stopped = !client.is_stopped;
        }
        Ok(())
    }

    /// Kills a client with SIGKILL.
    pub fn kill(&mut self, number: u64) -> Check {
        let count = self.clients.len() as u64;
        let Some(client) = self.clients.get_mut(number.checked_rem(count).unwrap_or(0) as usize) else { return Ok(()) };
        if client.is_running()? {
            client.child.kill()?;
            client.was_killed = true;
        }
        Ok(())
    }

    /// Fails if a client has exited without being killed.
    pub fn check_all_running(&mut self) -> Check {
        for client in &mut self.clients {
            if !client.was_killed && !client.is_running()? {
                fail!("client {} exited with {:?} before any fault: {:?}", client.dir, client.ended, client.last()?);
            }
        }
        Ok(())
    }

    /// Resumes all clients and asks them to stop.
    pub fn request_stop(&mut self) -> Check {
        fs::write(&self.stop, "")?;
        for client in &mut self.clients {
            if client.is_stopped && client.is_running()? {
                signal(client.child.id(), Signal::CONT)?;
                client.is_stopped = false;
            }
        }
        Ok(())
    }

    /// Stops all clients and waits for them. If `is_mount_lost` is set, the mount is gone and their last calls may have
    /// failed.
    pub fn finish(mut self, is_mount_lost: bool, timeout: Duration) -> Check<Journals> {
        self.request_stop()?;
        let all_ended = wait_until("all clients exit", timeout, || {
            let mut running = false;
            for client in &mut self.clients {
                running |= client.is_running()?;
            }
            Ok(!running)
        });
        if let Err(stop) = all_ended {
            let mut stuck = Vec::new();
            for client in &mut self.clients {
                if client.is_running()? {
                    stuck.push(format!("{}: {}", client.dir, linux::describe_threads(client.child.id())));
                }
            }
            return Err(stop.during(stuck.join("; ")));
        }
        let mut journals = Journals::new();
        for client in &self.clients {
            let journal = client.read()?;
            client.verify_exit(&journal, is_mount_lost).during(format!("client {}", client.dir))?;
            journals.push((client.dir.clone(), journal));
        }
        fs::remove_file(&self.stop)?;
        Ok(journals)
    }
}

impl Client {
    fn is_running(&mut self) -> Check<bool> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait()?;
        }
        Ok(self.ended.is_none())
    }

    fn read(&self) -> Check<Journal> {
        // A client that was killed early has no journal.
        Journal::parse(&fs::read_to_string(&self.journal).unwrap_or_default())
    }

    fn last(&self) -> Check<ExitReason> {
        self.read().map(|journal| journal.last)
    }

    fn verify_exit(&self, journal: &Journal, is_mount_lost: bool) -> Check {
        let signal = self.ended.and_then(|status| status.signal()).map(Signal::from_named_raw);
        match &journal.last {
            ExitReason::Wrong(what) => fail!("observed an impossible state: {what}"),
            ExitReason::Error(errno, doing) => {
                let error = std::io::Error::from_raw_os_error(*errno);
                ensure!(is_mount_lost && LOST_MOUNT_ERRNOS.contains(errno), "{doing}: {error}");
            }
            ExitReason::Stopped => {}
            ExitReason::Unknown if self.was_killed => {}
            // Touching a mapping of a file whose mount is gone raises SIGBUS.
            ExitReason::Unknown if is_mount_lost && signal == Some(Some(Signal::BUS)) => {}
            ExitReason::Unknown => fail!("exited with {:?} and no final journal entry", self.ended),
        }
        Ok(())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for client in &mut self.clients {
            if client.ended.is_none() {
                let _ = client.child.kill();
            }
        }
        // A client that is blocked in Linux stays until its mount is gone. init reaps it then.
        for client in &mut self.clients {
            let gone = || Ok(client.child.try_wait()?.is_some());
            let _ = wait_until("a killed client exits", Duration::from_secs(1), gone);
        }
    }
}
