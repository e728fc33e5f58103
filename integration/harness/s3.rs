//! The S3 server that cases store content in: a child process that can be stopped, suspended and restarted.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::failure::{Check, During, ensure};
use crate::lab::Lab;
use crate::mount::{Mount, signal};
use crate::scratch::Scratch;

/// The server's access key, which is also its secret key.
const KEY: &str = "nexus-test";
/// The server's access key and secret key.
pub const KEYS: (&str, &str) = (KEY, KEY);
/// The variables of a client whose server has no TLS. Without them, it would parse all the system's certificates.
pub const NO_CERTIFICATES: [(&str, &str); 2] = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "")];
/// The one bucket.
const BUCKET: &str = "bucket";

/// An S3 server that keeps its objects in a directory.
pub struct Server {
    program: PathBuf,
    dir: PathBuf,
    port: u16,
    process: Option<Child>,
}

impl Server {
    /// Starts a server with an empty bucket in `scratch`.
    pub fn start(lab: &Lab, scratch: &Scratch) -> Check<Server> {
        let dir = scratch.subdir("s3")?;
        fs::create_dir(dir.join(BUCKET))?;
        let port = crate::ports::own()?;
        let program = lab.binary.with_file_name("nexus-s3-server");
        let mut server = Server { program, dir, port, process: None };
        server.resume()?;
        Ok(server)
    }

    /// Restarts the server on the same address.
    pub fn resume(&mut self) -> Check {
        let mut command = Command::new(&self.program);
        command.arg(self.port.to_string()).arg(&self.dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().during(format!("cannot start {}", self.program.display()))?;
        let mut line = String::new();
        let output = process.stdout.take().map(|out| BufReader::new(out).read_line(&mut line));
        self.process = Some(process);
        ensure!(matches!(output, Some(Ok(1..))), "the S3 server exited during startup");
        Ok(())
    }

    /// Kills the server, so that connections are refused.
    pub fn stop(&mut self) -> Check {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    /// Suspends (SIGSTOP) or resumes (SIGCONT) the server. Its connections stay open.
    pub fn signal(&self, what: Signal) -> Check {
        let Some(process) = &self.process else { return Ok(()) };
        signal(process.id(), what)
    }

    /// The URL for `--store`.
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}")
    }

    /// The URL for `--endpoint`.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Prepares a mount with the server's credentials. A new volume keeps its content under `prefix`.
    pub fn mount(&self, lab: &Lab, scratch: &Scratch, prefix: &str) -> Check<Mount> {
        let mount = lab.mount_on(&scratch.path().join("data"), scratch)?;
        Ok(self.credentials(mount.with_arguments(&["--store", &self.url(prefix), "--endpoint", &self.endpoint()])))
    }

    /// Adds the server's credentials to a mount.
    pub fn credentials(&self, mount: Mount) -> Mount {
        NO_CERTIFICATES
            .iter()
            .fold(mount, |mount, (name, value)| mount.with_variable(name, value))
            .with_variable("AWS_ACCESS_KEY_ID", KEY)
            .with_variable("AWS_SECRET_ACCESS_KEY", KEY)
            .with_variable("AWS_REGION", "us-east-1")
    }

    /// The files of the content blobs under `prefix`, sorted.
    pub fn blobs(&self, prefix: &str) -> Check<Vec<PathBuf>> {
        Ok(self.objects(prefix)?.into_iter().filter(|path| !is_backup(path)).collect())
    }

    /// The files of the metadata backups under `prefix`, sorted.
    pub fn backups(&self, prefix: &str) -> Check<Vec<PathBuf>> {
        Ok(self.objects(prefix)?.into_iter().filter(|path| is_backup(path)).collect())
    }

    fn objects(&self, prefix: &str) -> Check<Vec<PathBuf>> {
        let dir = self.dir.join(BUCKET).join(prefix).join("blobs");
        if !dir.exists() {
            return Ok(Vec::new());
        }
        let mut found: Vec<PathBuf> =
            fs::read_dir(&dir)?.map(|entry| entry.map(|e| e.path())).collect::<Result<_, _>>()?;
        found.sort();
        Ok(found)
    }

    /// The file of the claim object, which records the volume that owns `prefix`.
    pub fn claim(&self, prefix: &str) -> PathBuf {
        self.dir.join(BUCKET).join(prefix).join("NEXUS")
    }

    /// The server's root directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Backups are blobs of writer 0.
fn is_backup(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("000000"))
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("cannot stop the S3 server: {error:?}");
        }
    }
}
