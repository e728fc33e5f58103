//! [`Volume`]: a daemon with its stores, and the commands that the cases send to it.

use std::ffi::OsStr;
use std::path::PathBuf;

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::{Postgres, Valkey, postgres_programs};
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::mount::UnmountFlags;
use serde_json::Value;

use super::TIMEOUT;
use super::dir::Dir;
use crate::snapshots::fixture::mounts_below;

pub const RECORD_STORE: &str = "NEXUS_RECORD_STORE";
pub const CACHE_STORE: &str = "NEXUS_CACHE_STORE";

/// A running daemon.
pub struct Volume {
    // Fields are dropped in this order.
    pub mount: Mount,
    pub scratch: Scratch,
    /// The owner's mount.
    pub root: Dir,
    servers: Option<(Postgres, Valkey)>,
    views: Vec<PathBuf>,
}

impl Volume {
    /// A volume on the stores that `lab` selects.
    pub fn new(lab: &Lab) -> Check<Volume> {
        Volume::with(lab, |mount| mount)
    }

    /// A volume whose daemon has the settings that `configure` adds.
    pub fn with(lab: &Lab, configure: impl FnOnce(Mount) -> Mount) -> Check<Volume> {
        let scratch = Scratch::new(&lab.scratch, "services")?;
        let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
        let servers = if lab.servers { Some((Postgres::start()?, Valkey::start()?)) } else { None };
        if let Some((postgres, valkey)) = &servers {
            mount = mount.with_variable(RECORD_STORE, &postgres.url()).with_variable(CACHE_STORE, &valkey.url());
        }
        let mut mount = configure(mount);
        mount.start()?;
        Ok(Volume { root: Dir(mount.point().to_owned()), mount, scratch, servers, views: Vec::new() })
    }

    /// The program under test, run in the volume's root.
    pub fn command(&self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        self.mount.program().args(words).within(&self.root.0).timeout_s(TIMEOUT.as_secs())
    }

    /// The command that joins a zone at `dir`, which is relative to the volume's root.
    pub fn join(&self, invitation: &str, dir: &str) -> Tool {
        self.mount.join(invitation, self.root.path(dir)).timeout_s(TIMEOUT.as_secs())
    }

    /// Runs a command whose words are separated by spaces, and returns its output.
    pub fn ok(&self, line: &str) -> Check<String> {
        self.command(line.split(' ')).ok().during(line)
    }

    /// Runs several commands.
    pub fn all(&self, lines: &[&str]) -> Check {
        lines.iter().try_for_each(|line| self.ok(line).map(drop))
    }

    /// Repeats a command until it succeeds.
    pub fn await_success(&self, line: &str) -> Check {
        wait_until(&format!("{line} succeeds"), TIMEOUT, || Ok(self.command(line.split(' ')).run()?.code == 0))
    }

    /// Runs a command with `--json`.
    pub fn json(&self, line: &str) -> Check<Value> {
        status::parse(&self.ok(&format!("{line} --json"))?)
    }

    /// Checks that the output of a command contains each of `parts`.
    pub fn prints(&self, line: &str, parts: &[&str]) -> Check {
        let output = self.ok(line)?;
        ensure!(parts.iter().all(|part| output.contains(part)), "{line}: expected {parts:?}, got {output:?}");
        Ok(())
    }

    /// Checks that a command fails with `message`.
    pub fn refuses(&self, line: &str, message: &str) -> Check {
        refuses(self.command(line.split(' ')), message).during(line)
    }

    /// Waits until `status` has exactly these conditions, each as `KIND SEVERITY`, and checks its exit status. The
    /// test servers do not sync, so the warning about that is ignored.
    pub fn await_conditions(&self, expected: &[&str]) -> Check {
        let mut seen = Vec::new();
        let waited = nexus_harness::tool::wait_until("the conditions are reported", super::TIMEOUT, || {
            let status = nexus_harness::status::volume(&self.mount)?;
            let conditions = status.pointer("/health/conditions").and_then(Value::as_array).into_iter().flatten();
            let word =
                |condition: &Value, key| condition.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
            let shown = conditions.filter(|condition| !word(condition, "message").contains("fsync"));
            seen =
                shown.map(|condition| format!("{} {}", word(condition, "kind"), word(condition, "severity"))).collect();
            Ok(seen == expected)
        });
        waited.during(format!("expected {expected:?}, and last saw {seen:?}"))?;
        match expected.iter().any(|condition| condition.ends_with("error")) {
            true => {
                ensure!(self.ok("status .").is_err() && self.ok("doctor .").is_err(), "{expected:?} counts as healthy")
            }
            false => drop(self.ok("status .")?),
        }
        Ok(())
    }

    /// A command that presents a token.
    pub fn with_token(&self, token: &str, line: &str) -> Tool {
        self.command(line.split(' ')).env("NEXUS_TOKEN", token)
    }

    /// Runs `token create` with `arguments`, and returns the secret.
    pub fn token(&self, arguments: &str) -> Check<String> {
        Ok(self.ok(&format!("token create {arguments}"))?.trim().to_owned())
    }

    /// A path outside the volume.
    pub fn outside(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Mounts a view. `arguments` are those that follow `--as`.
    pub fn view(&mut self, arguments: &str) -> Check<Dir> {
        let point = self.outside(&format!("view{}", self.views.len()));
        let tool = self.command(["mount", "--data"]).arg(self.mount.data()).arg(&point);
        tool.arg("--as").args(arguments.split(' ')).ok().during(format!("mount --as {arguments}"))?;
        self.views.push(point.clone());
        Ok(Dir(point))
    }

    /// Unmounts the views and the volume, and waits for the daemon to exit.
    pub fn stop(&mut self) -> Check {
        for point in self.views.drain(..).rev().chain([self.root.0.clone()]) {
            self.mount.program().arg("umount").arg(&point).ok().during(format!("umount {}", point.display()))?;
        }
        self.mount.ended()
    }

    /// Stops and starts the daemon. Its views are gone afterwards.
    pub fn restart(&mut self) -> Check {
        self.stop()?;
        self.mount.start()
    }

    /// Kills the daemon with SIGKILL, and detaches its mounts.
    pub fn kill(&mut self) -> Check {
        self.views.clear();
        self.mount.kill()?;
        self.detach()
    }

    fn detach(&self) -> Check {
        for point in mounts_below(self.scratch.path())?.iter().rev() {
            rustix::mount::unmount(point, UnmountFlags::DETACH)?;
        }
        Ok(())
    }

    /// Runs SQL statements directly on the record store.
    pub fn sql(&self, statements: &str) -> Check {
        let tool = match &self.servers {
            Some((postgres, _)) => {
                let psql = Tool::new(postgres_programs()?.join("psql"));
                psql.args(["-X", "-v", "ON_ERROR_STOP=1", &postgres.url(), "-c"])
            }
            None => Tool::python("import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])")
                .arg(self.mount.data().join("services/records.db")),
        };
        tool.arg(statements).ok().map(drop).during(statements)
    }

    /// All that the record store holds, and with SQLite, the rest of the data directory.
    pub fn stored_text(&self) -> Check<String> {
        match &self.servers {
            Some((postgres, _)) => Tool::new(postgres_programs()?.join("pg_dump")).arg(postgres.url()).ok(),
            None => Tool::shell("find . -type f -exec cat {} + | tr -d '\\0'").within(self.mount.data()).ok(),
        }
    }

    /// Verifies the audit log, unmounts, and checks the daemon's log and the volume.
    pub fn finish(mut self) -> Check {
        self.ok("log --verify")?;
        self.stop()?;
        let left = mounts_below(self.scratch.path())?;
        ensure!(left.is_empty(), "the daemon left mounts behind: {left:?}");
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

impl Drop for Volume {
    /// Removes what a failed case has left mounted.
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Checks that a command fails, and that its output contains `message`.
pub fn refuses(command: Tool, message: &str) -> Check {
    let ended = command.run()?;
    let says_it = ended.err.contains(message) || ended.out.contains(message);
    ensure!(ended.code > 0 && says_it, "expected a failure with {message:?}, got {ended:?}");
    Ok(())
}
