//! Runs the S3 server that all subjects share, as a child process.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nexus_bench::{Context, Failure};

use crate::subject::cpu_time;
use crate::subject::lineup::sibling_program;

/// The server's access key and secret key.
pub const KEY: &str = "nexus-test";
/// The bucket of Nexus and the plain client.
pub const BUCKET: &str = "bucket";
/// The region that clients send. The server accepts any.
pub const REGION: &str = "us-east-1";
/// How long the server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// An S3 server backed by a directory. It is killed on drop.
pub struct Server {
    process: Child,
    directory: PathBuf,
    port: u16,
}

impl Server {
    /// Starts a server with an empty bucket in `directory`. It delays each request by `delay_ms`.
    pub fn start(directory: &Path, delay_ms: u64) -> Result<Self, Failure> {
        let directory = directory.join("s3");
        fs::create_dir_all(directory.join(BUCKET)).during(|| "creating the bucket".to_owned())?;
        let listener = TcpListener::bind(("127.0.0.1", 0)).during(|| "finding a port".to_owned())?;
        let port = listener.local_addr().during(|| "finding a port".to_owned())?.port();
        drop(listener);
        let program = sibling_program("nexus-s3-server")?;
        let mut process = Command::new(&program)
            .arg(port.to_string())
            .arg(&directory)
            .arg(delay_ms.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .during(|| format!("starting {}", program.display()))?;
        let output = process.stdout.take();
        let server = Server { process, directory, port };
        // Read on a thread: a blocking read has no timeout, and a signal does not interrupt it.
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            let read = output.map(|output| BufReader::new(output).read_line(&mut line));
            // The receiver may have timed out.
            let _ = sender.send(matches!(read, Some(Ok(1..))));
        });
        match receiver.recv_timeout(START_TIMEOUT) {
            Ok(true) => Ok(server),
            Ok(false) => Err(Failure::new("the S3 server exited during startup")),
            Err(_) => Err(Failure::new("the S3 server did not start in time")),
        }
    }

    /// The server's URL.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The server's CPU time so far.
    pub fn cpu(&self) -> Duration {
        cpu_time(self.process.id()).unwrap_or_default()
    }

    /// Creates a bucket.
    pub fn make_bucket(&self, name: &str) -> Result<(), Failure> {
        fs::create_dir_all(self.directory.join(name)).during(|| format!("creating bucket {name}"))
    }

    /// Removes a bucket and its objects directly from the server's directory.
    pub fn remove_bucket(&self, name: &str) -> Result<(), Failure> {
        fs::remove_dir_all(self.directory.join(name)).during(|| format!("removing bucket {name}"))
    }

    /// Whether an object of this size exists.
    pub fn has(&self, bucket: &str, name: &str, bytes: u64) -> bool {
        fs::metadata(self.directory.join(bucket).join(name)).is_ok_and(|object| object.len() == bytes)
    }

    /// Removes an object, or all objects under a prefix, directly from the server's directory.
    pub fn remove(&self, prefix: &str) -> Result<(), Failure> {
        let path = self.directory.join(BUCKET).join(prefix);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Failure::new(format!("removing {}: {error}", path.display())))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
