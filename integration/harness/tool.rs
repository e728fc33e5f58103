//! Runs external programs with a time limit, captures their output, and leaves none of them running.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open};

use crate::failure::{Check, During, Stop, ensure, fail};

/// A program to run.
pub struct Tool {
    command: Command,
    name: String,
    limit: Duration,
    input: Option<Vec<u8>>,
}

/// The exit code and output of a program.
#[derive(Debug)]
pub struct Ended {
    name: String,
    /// The exit code, or -1 if a signal ended the program.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Returns a command that inherits none of the user's cloud credentials, and cannot reach their default volume.
pub fn without_credentials(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|cloud| name.as_encoded_bytes().starts_with(cloud.as_bytes())) {
            command.env_remove(name);
        }
    }
    // Ignore ~/.aws/config, and never ask the instance metadata service.
    command.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_EC2_METADATA_DISABLED", "true");
    // A client would parse each certificate three times: in `SSL_CERT_FILE`, in its own file, and through its link.
    command.env_remove("SSL_CERT_DIR");
    // `store add` and others prefer a mounted default volume to the one that they run in.
    command.env("NEXUS_DATA", "/dev/null/no-default-volume");
    command
}

impl Tool {
    /// The program `name`, looked up in `PATH`.
    pub fn new(name: impl AsRef<OsStr>) -> Tool {
        let mut command = without_credentials(name.as_ref());
        command.stdin(Stdio::null()).env("LC_ALL", "C").process_group(0);
        let name = Path::new(name.as_ref()).file_name().unwrap_or_default().to_string_lossy().into_owned();
        Tool { command, name, limit: Duration::from_secs(300), input: None }
    }

    /// A bash script that stops at the first error.
    pub fn shell(line: &str) -> Tool {
        Tool::new("bash").args(["-euo", "pipefail", "-c", line])
    }

    /// A Python program given as text.
    pub fn python(program: &str) -> Tool {
        Tool::new("python3").args(["-c", program])
    }

    /// Appends an argument.
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Tool {
        self.command.arg(arg);
        self
    }

    /// Appends arguments.
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        self.command.args(args);
        self
    }

    /// Sets the working directory.
    pub fn within(mut self, dir: impl AsRef<Path>) -> Tool {
        self.command.current_dir(dir);
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, key: &str, value: impl AsRef<OsStr>) -> Tool {
        self.command.env(key, value);
        self
    }

    /// Feeds `bytes` to standard input.
    pub fn input(mut self, bytes: Vec<u8>) -> Tool {
        self.input = Some(bytes);
        self
    }

    /// Sets the time limit, after which the program is killed and the case fails. The default is 300 seconds.
    pub fn timeout_s(mut self, seconds: u64) -> Tool {
        self.limit = Duration::from_secs(seconds);
        self
    }

    /// Runs the program to completion, whatever its exit code.
    pub fn run(mut self) -> Check<Ended> {
        self.command.stdout(Stdio::piped()).stderr(Stdio::piped());
        if self.input.is_some() {
            self.command.stdin(Stdio::piped());
        }
        let name = self.name;
        let mut group = match self.command.spawn() {
            Ok(child) => Group(child),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(Stop::Failed(format!("{name} is not installed")));
            }
            Err(error) => fail!("cannot start {name}: {error}"),
        };
        let feed = group.0.stdin.take().zip(self.input.take());
        let feeder = feed.map(|(mut stdin, bytes)| std::thread::spawn(move || stdin.write_all(&bytes)));
        let out = group.0.stdout.take().map(capture);
        let err = group.0.stderr.take().map(capture);
        let Some(status) = group.wait(self.limit)? else {
            fail!("{name} was still running after {} s", self.limit.as_secs());
        };
        // Background children would keep the pipes open.
        group.kill();
        let collect = |reader: Option<Capture>| reader.and_then(|r| r.join().ok()).unwrap_or_default();
        let (out, err) = (collect(out), collect(err));
        if let Some(feeder) = feeder {
            // A program may exit without reading all its input. The exit code decides whether that is an error.
            let _ = feeder.join();
        }
        Ok(Ended { name, code: status.code().unwrap_or(-1), out, err })
    }

    /// Runs the program and returns its standard output. Fails unless the exit code is 0.
    pub fn ok(self) -> Check<String> {
        let ended = self.run()?;
        ended.check()?;
        Ok(ended.out)
    }
}

impl Ended {
    /// Fails unless the exit code was 0.
    pub fn check(&self) -> Check {
        ensure!(self.code == 0, "{} exited with {}: {}", self.name, self.code, self.tail());
        Ok(())
    }

    /// The last lines of output.
    pub fn tail(&self) -> String {
        let output: Vec<&str> =
            self.out.lines().chain(self.err.lines()).filter(|line| !line.trim().is_empty()).collect();
        output.iter().skip(output.len().saturating_sub(12)).copied().collect::<Vec<_>>().join(" | ")
    }
}

type Capture = std::thread::JoinHandle<String>;

fn capture(mut from: impl Read + Send + 'static) -> Capture {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// A process group that is killed on drop.
struct Group(Child);

impl Group {
    /// Waits for the group's first process. Returns `None` if that is still running after `limit`.
    fn wait(&mut self, limit: Duration) -> Check<Option<ExitStatus>> {
        let process = pidfd_open(Pid::from_child(&self.0), PidfdFlags::empty())?;
        let start = Instant::now();
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(Some(status));
            }
            let Some(left) = limit.checked_sub(start.elapsed()) else { return Ok(None) };
            let timeout = Timespec::try_from(left)?;
            match poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&timeout)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn kill(&mut self) {
        if let Some(pid) = Pid::from_raw(self.0.id() as i32) {
            let _ = rustix::process::kill_process_group(pid, Signal::KILL);
        }
        let _ = self.0.wait();
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Skips the case unless the shell script `probe` succeeds. `what` names the feature that it probes.
pub fn needs_feature(what: &str, probe: &str) -> Check {
    match Tool::shell(probe).run()?.code {
        0 => Ok(()),
        _ => Err(Stop::Skipped(format!("needs {what}"))),
    }
}

/// Polls until `condition` holds. Fails after `limit`, with a message that names `what`.
pub fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> Check<bool>) -> Check {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        if condition().during(what)? {
            return Ok(());
        }
        ensure!(start.elapsed() < limit, "timed out after {} s waiting until {what}", limit.as_secs());
        // Many conditions start a process, and polling those without a pause would take a whole core. Short waits
        // and cheap conditions keep their precision.
        let pause = (asked.elapsed() * 16).min(start.elapsed() / 8);
        std::thread::sleep(pause.clamp(Duration::from_millis(3), Duration::from_millis(200)));
    }
}
