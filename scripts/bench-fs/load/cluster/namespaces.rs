//! Isolates a peer's daemons in their own PID, network and mount namespaces.
//!
//! They cannot conflict with the machine's services, are unreachable from its network, and exit with the benchmark
//! however it ends.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure};
use parking_lot::Mutex;

use crate::interrupt::Interrupt;

/// The daemons' address: a documentation address on the namespace's loopback interface.
pub const ADDRESS: &str = "192.0.2.1";
/// How long a daemon may take to start.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check whether a daemon has started.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The namespaces' init process, which exits when its standard input closes. Its arguments are pairs of a directory and
/// its bind mount target.
const INIT: &str = r#"
ip link set lo up && ip address add "$0/32" dev lo && mount -t tmpfs none /run || exit 1
while [ $# -gt 0 ]; do mkdir -p "$2" && mount --bind "$1" "$2" || exit 1; shift 2; done
echo ready
read -r _
"#;

/// A set of namespaces. Dropping it kills their processes.
pub struct Namespaces {
    holder: Child,
    stdin: Option<ChildStdin>,
    init: u32,
    daemons: Mutex<Vec<Child>>,
}

impl Namespaces {
    /// Creates the namespaces, with each directory of `bind_mounts` bind-mounted at its target.
    pub fn open(bind_mounts: &[(PathBuf, &str)]) -> Result<Self, Failure> {
        let mut command = Command::new("unshare");
        command.args([
            "--pid",
            "--net",
            "--mount",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            INIT,
            ADDRESS,
        ]);
        for (directory, target) in bind_mounts {
            fs::create_dir_all(directory).during(|| format!("creating {}", directory.display()))?;
            command.arg(directory).arg(target);
        }
        let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut holder = pipes.spawn().during(|| "starting unshare".to_owned())?;
        let (stdin, stdout) = (holder.stdin.take(), holder.stdout.take());
        let mut namespaces = Namespaces { holder, stdin, init: 0, daemons: Mutex::default() };
        let mut line = String::new();
        if let Some(stdout) = stdout {
            BufReader::new(stdout).read_line(&mut line).during(|| "waiting for the namespaces".to_owned())?;
        }
        let holder = namespaces.holder.id();
        let children = fs::read_to_string(format!("/proc/{holder}/task/{holder}/children")).unwrap_or_default();
        match children.trim().parse() {
            Ok(init) if line.trim() == "ready" => namespaces.init = init,
            _ => return Err(Failure::new("cannot create namespaces for the daemons (needs unshare and ip)")),
        }
        Ok(namespaces)
    }

    /// Returns a command that runs in all the namespaces.
    pub fn inside(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init.to_string(), "--pid", "--net", "--mount"]).arg(program);
        command
    }

    /// Returns a command that enters only the network namespace, so that its mounts are visible outside.
    pub fn with_network(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init.to_string(), "--net"]).arg(program);
        command
    }

    /// Starts a daemon that stays in the foreground.
    pub fn spawn_daemon(&self, command: &mut Command, log: &Path) -> Result<(), Failure> {
        let output = File::create(log).during(|| format!("creating {}", log.display()))?;
        let errors = output.try_clone().during(|| "duplicating the log's descriptor".to_owned())?;
        let command = command.stdin(Stdio::null()).stdout(output).stderr(errors).process_group(0);
        let child = command.spawn().during(|| format!("starting {:?}", command.get_program()))?;
        self.daemons.lock().push(child);
        Ok(())
    }

    /// Whether a process is listening on `port`.
    pub fn listens(&self, port: u16) -> bool {
        let sockets = fs::read_to_string(format!("/proc/{}/net/tcp", self.init)).unwrap_or_default();
        sockets.lines().any(|line| {
            // The columns are number, local address, remote address and state. 0A is LISTEN.
            let mut words = line.split_whitespace().skip(1);
            let local = words.next().is_some_and(|address| address.ends_with(&format!(":{port:04X}")));
            local && words.nth(1) == Some("0A")
        })
    }

    /// The processes in the PID namespace, except its init.
    pub fn processes(&self) -> Vec<u32> {
        let space = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let own = space(self.init);
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| *pid != self.init && own.is_some() && space(*pid) == own).collect()
    }

    /// Finds the process that has `argument` on its command line.
    pub fn process_with(&self, argument: &str) -> Option<u32> {
        self.processes().into_iter().find(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.split(|byte| *byte == 0).any(|word| word == argument.as_bytes())
        })
    }
}

/// Polls until `condition` returns true, or times out.
pub fn wait(what: &str, interrupt: &Interrupt, mut condition: impl FnMut() -> bool) -> Result<(), Failure> {
    let started = Instant::now();
    while !condition() {
        interrupt.check()?;
        if started.elapsed() > TIMEOUT {
            return Err(Failure::new(format!("{what}: timed out after {} s", TIMEOUT.as_secs())));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        self.stdin = None;
        // Init now exits, which kills the other processes. The signal is for an init that never became ready.
        let started = Instant::now();
        while matches!(self.holder.try_wait(), Ok(None)) && started.elapsed() < TIMEOUT / 12 {
            sleep(POLL_INTERVAL / 5);
        }
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        for daemon in self.daemons.get_mut() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
