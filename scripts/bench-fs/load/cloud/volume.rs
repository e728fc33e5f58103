//! A mounted Nexus volume, with its content in the bucket or on the local disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure, Role};
use serde_json::Value;

use super::server::{BUCKET, KEY, REGION, Server};
use crate::interrupt::Interrupt;
use crate::subject::Subject;

/// The store requests that a daemon has made since it started.
#[derive(Clone, Copy, Default)]
pub struct Requests {
    /// PUT requests.
    pub puts: u64,
    /// GET requests.
    pub gets: u64,
}

/// A mounted volume. Dropping it unmounts it and stops its daemon.
pub struct Volume<'a> {
    program: PathBuf,
    directory: PathBuf,
    store: Option<(&'a Server, String)>,
    arguments: &'a [String],
    interrupt: &'a Interrupt,
    mounted: Option<Subject>,
}

impl<'a> Volume<'a> {
    /// Creates and mounts a volume in `directory`. With `store`, its content goes to that server and prefix.
    pub fn make(
        program: &Path,
        directory: &Path,
        store: Option<(&'a Server, &str)>,
        arguments: &'a [String],
        interrupt: &'a Interrupt,
    ) -> Result<Self, Failure> {
        fs::create_dir_all(directory).during(|| format!("creating {}", directory.display()))?;
        let store = store.map(|(server, prefix)| (server, prefix.to_owned()));
        let (program, directory) = (program.to_owned(), directory.to_owned());
        let mut volume = Volume { program, directory, store, arguments, interrupt, mounted: None };
        volume.mount()?;
        Ok(volume)
    }

    fn mount(&mut self) -> Result<(), Failure> {
        let mount_point = self.mount_point();
        let mut command = Command::new(&self.program);
        command.arg("mount").arg(&mount_point).arg("--data").arg(self.data()).arg("-f").args(self.arguments);
        if let Some((server, prefix)) = &self.store {
            command.args(["--store", &format!("s3://{BUCKET}/{prefix}"), "--endpoint", &server.endpoint()]);
            command.env("AWS_ACCESS_KEY_ID", KEY).env("AWS_SECRET_ACCESS_KEY", KEY).env("AWS_REGION", REGION);
        }
        let column = nexus_bench::Subject { name: "nexus".to_owned(), role: Role::Nexus, transport: String::new() };
        let log = self.directory.join("log");
        self.mounted = Some(Subject::mounted(column, mount_point, &log, &mut command, self.interrupt)?);
        Ok(())
    }

    /// The mount point.
    pub fn mount_point(&self) -> PathBuf {
        self.directory.join("mnt")
    }

    /// The daemon's CPU time since the last mount.
    pub fn cpu(&self) -> Duration {
        self.mounted.as_ref().and_then(Subject::usage).map_or(Duration::ZERO, |usage| usage.cpu)
    }

    fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Waits for all pending uploads.
    pub fn flush(&self) -> Result<(), Failure> {
        self.run_command(&["flush"]).map(drop)
    }

    /// Remounts with an empty store cache.
    pub fn remount_empty(&mut self) -> Result<(), Failure> {
        self.mounted = None;
        let cache = self.data().join("cache");
        fs::remove_dir_all(&cache).during(|| format!("removing {}", cache.display()))?;
        self.mount()
    }

    /// The store requests since the last mount.
    pub fn requests(&self) -> Result<Requests, Failure> {
        let output = self.run_command(&["status", "--json"])?;
        let status: Value = serde_json::from_str(&output).during(|| "parsing `status --json`".to_owned())?;
        let counter = |name: &str| {
            let value = status.pointer(&format!("/0/running/store/{name}")).and_then(Value::as_u64);
            value.ok_or_else(|| Failure::new(format!("`status --json` has no store counter {name:?}")))
        };
        Ok(Requests { puts: counter("puts")?, gets: counter("gets")? })
    }

    fn run_command(&self, arguments: &[&str]) -> Result<String, Failure> {
        let mut command = Command::new(&self.program);
        let output = command.args(arguments).arg(self.mount_point()).output().during(|| format!("{arguments:?}"))?;
        if !output.status.success() {
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            return Err(Failure::new(format!("nexus-fuse {}: {words}", arguments.join(" "))));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
