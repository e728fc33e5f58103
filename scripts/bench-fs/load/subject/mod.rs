//! A file system under test: its directory, and the daemon that serves it, if any.

pub mod lineup;
pub mod peers;
pub mod transport;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Role};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::interrupt::{Interrupt, Watched};

/// How long a daemon may take to start or to exit.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check a condition that has no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running file system under test.
pub struct Subject {
    /// Its column in the table.
    pub column: nexus_bench::Subject,
    /// The directory in which workloads run.
    pub root: PathBuf,
    mount: Option<Mount>,
    /// Kills a peer on interruption, so that a hung one cannot block the exit.
    _watched: Option<Watched>,
}

/// A daemon's resource usage.
pub struct Usage {
    /// Peak resident memory.
    pub peak_rss_kib: u64,
    /// Current resident memory.
    pub rss_kib: u64,
    /// User and system CPU time.
    pub cpu: Duration,
}

impl Usage {
    /// The usage so far of these processes together, if there are any.
    pub fn of(pids: &[u32]) -> Option<Usage> {
        let kib = |pid: &u32, field: &str| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let value = status.lines().find_map(|line| line.strip_prefix(field))?;
            value.trim().trim_end_matches(" kB").parse::<u64>().ok()
        };
        let sum = |field: &str| pids.iter().filter_map(|pid| kib(pid, field)).sum();
        let cpu = pids.iter().copied().filter_map(cpu_time).sum();
        (!pids.is_empty()).then(|| Usage { peak_rss_kib: sum("VmHWM:"), rss_kib: sum("VmRSS:"), cpu })
    }
}

impl Subject {
    /// Uses a directory of the local file system.
    pub fn directory(name: &str, root: PathBuf) -> Result<Self, Failure> {
        fs::create_dir_all(&root).during(|| format!("creating {}", root.display()))?;
        let column = nexus_bench::Subject { name: name.to_owned(), role: Role::Local, transport: String::new() };
        Ok(Subject { column, root, mount: None, _watched: None })
    }

    /// Starts `command`, which must mount `target` and stay in the foreground.
    pub fn mounted(
        column: nexus_bench::Subject,
        target: PathBuf,
        log: &Path,
        command: &mut Command,
        interrupt: &Interrupt,
    ) -> Result<Self, Failure> {
        fs::create_dir_all(&target).during(|| format!("creating {}", target.display()))?;
        let mount =
            Mount::start(target.clone(), log, command, interrupt).during(|| format!("mounting {}", column.name))?;
        let peer = column.role == Role::Peer;
        let watched = if peer { Some(interrupt.watch(&mount.daemon)?) } else { None };
        Ok(Subject { column, root: target, mount: Some(mount), _watched: watched })
    }

    /// The usage so far of the daemon and its children.
    pub fn usage(&self) -> Option<Usage> {
        Usage::of(&self.processes())
    }

    /// Resets the daemon's peak memory to its current memory.
    pub fn reset_peak_memory(&self) -> Result<(), Failure> {
        self.processes().into_iter().try_for_each(reset_peak_memory)
    }

    fn cpu(&self) -> Duration {
        self.processes().into_iter().filter_map(cpu_time).sum()
    }

    /// Kills the daemon. Its stale mount remains until the subject is dropped.
    pub fn kill(&self) -> Result<(), Failure> {
        self.mount.as_ref().map_or(Ok(()), |mount| kill(mount.daemon.id()))
    }

    /// The daemon and its children. Some peers have a supervisor and a worker process.
    pub fn processes(&self) -> Vec<u32> {
        let Some(mount) = &self.mount else { return Vec::new() };
        let mut all = vec![mount.daemon.id()];
        let tasks = fs::read_dir(format!("/proc/{}/task", mount.daemon.id()));
        for task in tasks.into_iter().flatten().flatten() {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            all.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        }
        all
    }
}

/// Waits up to 30 seconds for all daemons to finish background work, so that it does not slow the next subject.
pub fn wait_until_idle<'a>(subjects: impl IntoIterator<Item = &'a Subject> + Clone) {
    wait_for_idle_cpu(|| subjects.clone().into_iter().map(Subject::cpu).collect());
}

/// Syncs, then waits up to 30 seconds for the CPU times that `cpu` returns to stop growing.
pub fn wait_for_idle_cpu(cpu: impl Fn() -> Vec<Duration>) {
    const QUIET: Duration = Duration::from_millis(200);
    rustix::fs::sync();
    let started = Instant::now();
    let mut before = cpu();
    while started.elapsed() < TIMEOUT / 2 {
        sleep(QUIET);
        let now = cpu();
        let busy = now.iter().zip(&before).any(|(now, before)| now.saturating_sub(*before) > Duration::from_millis(10));
        if !busy {
            break;
        }
        before = now;
    }
}

/// Resets a daemon's peak memory to its current memory.
pub fn reset_peak_memory(pid: u32) -> Result<(), Failure> {
    fs::write(format!("/proc/{pid}/clear_refs"), "5").during(|| "resetting the daemon's peak memory".to_owned())
}

/// Sends SIGKILL to a process.
pub fn kill(pid: u32) -> Result<(), Failure> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or_else(|| Failure::new("no such process"))?;
    kill_process(pid, Signal::KILL).during(|| "killing a daemon".to_owned())
}

/// The CPU time of the processes' live threads, with nanosecond resolution.
pub fn thread_cpu_time(processes: &[u32]) -> Duration {
    let threads = processes.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten());
    let run = threads.flatten().filter_map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
    });
    run.sum()
}

/// The CPU time of a process, from `/proc/PID/stat`, which counts in units of 10 ms.
pub fn cpu_time(pid: u32) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The parenthesised command name may contain spaces.
    let (_, fields) = stat.rsplit_once(") ")?;
    let mut fields = fields.split(' ').skip(11).map(str::parse::<u64>);
    let ticks = fields.next()?.ok()? + fields.next()?.ok()?;
    Some(Duration::from_millis(ticks * 10))
}

struct Mount {
    target: PathBuf,
    daemon: Child,
}

impl Mount {
    fn start(target: PathBuf, log: &Path, command: &mut Command, interrupt: &Interrupt) -> Result<Self, Failure> {
        let output = File::create(log).during(|| format!("creating {}", log.display()))?;
        let errors = output.try_clone().during(|| "duplicating the log's descriptor".to_owned())?;
        // A separate process group keeps Ctrl-C from the daemon, so that it is unmounted cleanly.
        let daemon = command
            // `nexus-fuse mount` sets this for its daemon. Peers get it too, for fairness.
            .env("GLIBC_TUNABLES", "glibc.pthread.rseq=0")
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .during(|| format!("starting {:?}", command.get_program()))?;
        let mut mount = Mount { target, daemon };
        let started = Instant::now();
        while !mount.is_mounted() {
            interrupt.check()?;
            let ended = mount.daemon.try_wait().during(|| "checking the daemon".to_owned())?;
            if ended.is_some() || started.elapsed() > TIMEOUT {
                let words = fs::read_to_string(log).unwrap_or_default();
                let reason = ended.map_or("timed out".to_owned(), |s| s.to_string());
                let line = [command.get_program()].into_iter().chain(command.get_args());
                let line: Vec<_> = line.map(|word| word.to_string_lossy()).collect();
                return Err(Failure::new(format!("{}: {reason}\n{words}", line.join(" "))));
            }
            sleep(POLL_INTERVAL);
        }
        Ok(mount)
    }

    /// Whether the target is mounted: its device differs from its parent's.
    fn is_mounted(&self) -> bool {
        let device = |path: &Path| fs::metadata(path).map(|m| m.dev()).ok();
        let inside = device(&self.target);
        inside.is_some() && inside != self.target.parent().and_then(device)
    }

    fn exited_within(&mut self, time: Duration) -> bool {
        let started = Instant::now();
        loop {
            if !matches!(self.daemon.try_wait(), Ok(None)) {
                return true;
            }
            if started.elapsed() > time {
                return false;
            }
            sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let unmounted =
            unmount(&self.target, UnmountFlags::empty()).or_else(|_| unmount(&self.target, UnmountFlags::DETACH));
        if (unmounted.is_ok() || !self.is_mounted()) && self.exited_within(TIMEOUT) {
            return;
        }
        let pid = Pid::from_child(&self.daemon);
        for signal in [Signal::TERM, Signal::KILL] {
            if self.exited_within(Duration::ZERO) {
                break;
            }
            let _ = kill_process(pid, signal);
            if self.exited_within(TIMEOUT / 6) {
                break;
            }
        }
        // A killed daemon leaves a stale mount.
        let _ = unmount(&self.target, UnmountFlags::DETACH);
    }
}
