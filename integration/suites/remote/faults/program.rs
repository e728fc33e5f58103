//! [`Program`]: a process that makes system calls on request, and keeps its files and locks between them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::mount::signal;
use nexus_harness::remote::TIMEOUT;
use nexus_harness::tool::{wait_until, without_credentials};
use rustix::process::Signal;

/// How long a call that must wait is watched. It also gives the call time to reach the server.
const WATCH_TIME: Duration = Duration::from_millis(100);

/// A running `program.py`, which defines the functions that lines can call. It is killed on drop.
pub struct Program {
    child: Child,
    answers: Receiver<String>,
    /// The directory and the last line, for messages.
    dir: String,
    line: String,
}

impl Program {
    /// Starts a program whose working directory is `dir`.
    pub fn start(dir: &Path) -> Check<Program> {
        let mut command = without_credentials("python3");
        command.args(["-ISc", include_str!("program.py")]).arg(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let (mut child, (sender, answers)) = (command.spawn().during("cannot start python3")?, mpsc::channel());
        let lines = child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines());
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let dir = dir.file_name().unwrap_or_default().display().to_string();
        let mut program = Program { child, answers, dir, line: "the start".to_owned() };
        program.ends_with("ok").map(|()| program)
    }

    /// Has a line run, without waiting for it.
    pub fn send(&mut self, line: &str) -> Check {
        self.line = line.to_owned();
        self.write(line)
    }

    /// Ends a function that runs until it is stopped, and returns its answer.
    pub fn stop_loop(&mut self) -> Check<String> {
        self.write("")?;
        self.answer()
    }

    /// Runs a line, and returns its answer.
    pub fn ask(&mut self, line: &str) -> Check<String> {
        self.send(line)?;
        self.answer()
    }

    /// Runs a line that has no value and must succeed.
    pub fn run(&mut self, line: &str) -> Check {
        self.gives(line, "ok")
    }

    /// Runs a line, and checks its value or error.
    pub fn gives(&mut self, line: &str, expected: &str) -> Check {
        self.send(line)?;
        self.ends_with(expected)
    }

    /// Repeats a line until it has this value or error.
    pub fn comes_to_give(&mut self, line: &str, expected: &str) -> Check {
        let mut last = String::new();
        let result = wait_until(&format!("{line} gives {expected}"), TIMEOUT, || {
            last = self.ask(line)?;
            Ok(last == expected)
        });
        result.during(format!("in {}, last {last:?}", self.dir))
    }

    /// Checks the answer to the line that was sent.
    pub fn ends_with(&mut self, expected: &str) -> Check {
        let answer = self.answer()?;
        ensure!(answer == expected, "in {}, {} gave {answer:?}, not {expected:?}", self.dir, self.line);
        Ok(())
    }

    /// Sends a line, and checks that it blocks in a request to the file system.
    pub fn blocks_in(&mut self, line: &str) -> Check {
        self.send(line)?;
        let wchan = format!("/proc/{}/wchan", self.child.id());
        wait_until(&format!("{line} blocks"), TIMEOUT, || {
            // Where Linux sleeps: in a request of FUSE, or in a lock that it keeps itself.
            let place = fs::read_to_string(&wchan)?;
            match self.answers.recv_timeout(WATCH_TIME) {
                Ok(answer) => fail!("in {}, it gave {answer:?} without waiting", self.dir),
                Err(_) => Ok(["request", "fuse", "lock", "setlk"].iter().any(|word| place.contains(word))),
            }
        })
    }

    /// Sends a signal that the program catches. The call that it interrupts gives EINTR.
    pub fn interrupt(&self) -> Check {
        signal(self.child.id(), Signal::USR1)
    }

    /// Kills the program, and waits until it has exited.
    pub fn kill(mut self) -> Check {
        self.child.kill()?;
        wait_until(&format!("a program exits that was killed in {}", self.line), TIMEOUT, || {
            Ok(self.child.try_wait()?.is_some())
        })
    }

    fn write(&mut self, line: &str) -> Check {
        Ok(self.child.stdin.iter_mut().try_for_each(|input| input.write_all(format!("{line}\n").as_bytes()))?)
    }

    fn answer(&mut self) -> Check<String> {
        self.answers.recv_timeout(TIMEOUT).during(format!("in {}, {} gave no answer", self.dir, self.line))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // After a failure, it may be unable to exit until its mount's daemon is killed too.
        let _ = self.child.kill();
        let _ = wait_until("it exits", Duration::from_secs(2), || Ok(self.child.try_wait()?.is_some()));
    }
}
