//! Emulators of Azure Blob Storage and Google Cloud Storage, and MinIO, as child processes on loopback.
//!
//! Azure's is Azurite, which `scripts/test` installs. No installable emulator serves Google's XML API; `gcs.py`
//! explains why and implements it from the reference. MinIO is a production server.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::s3::NO_CERTIFICATES;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, needs_feature, wait_until};

/// How long a server may take to start listening.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Azurite's built-in account and key, as published in its documentation.
const ACCOUNT: &str = "devstoreaccount1";
const KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// The credentials that MinIO is started with.
const MINIO_USER: &str = "nexus-test";
const MINIO_KEY: &str = "nexus-secret";
/// The one bucket.
const BUCKET: &str = "bucket";

/// The service to emulate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cloud {
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
    /// S3, served by MinIO.
    Minio,
}

impl Cloud {
    /// Skips the case unless the server is installed.
    pub fn needs_server(self, lab: &Lab) -> Check {
        match self {
            Cloud::Gcs => Ok(()),
            Cloud::Azure => lab.needs_tool("azurite"),
            Cloud::Minio => lab.needs_tool("minio/bin/minio").or_else(|_| needs_feature("MinIO", "command -v minio")),
        }
    }
    /// The URL scheme.
    pub fn scheme(self) -> &'static str {
        match self {
            Cloud::Gcs => "gs",
            Cloud::Azure => "az",
            Cloud::Minio => "s3",
        }
    }
}

/// A server with an empty bucket.
pub struct Emulator {
    cloud: Cloud,
    port: u16,
    process: Child,
    dir: PathBuf,
}

impl Emulator {
    /// Starts a server that keeps its state in `scratch`.
    pub fn start(lab: &Lab, cloud: Cloud, scratch: &Scratch) -> Check<Emulator> {
        let dir = scratch.subdir(cloud.scheme())?;
        let log = dir.join("log");
        let port = nexus_harness::ports::own()?;
        let mut command = match cloud {
            Cloud::Gcs => gcs(&dir, port)?,
            Cloud::Azure => azurite(lab, &dir, port)?,
            Cloud::Minio => minio(lab, &dir, port),
        };
        let words = File::create(&log)?;
        command.stdin(Stdio::piped()).stdout(words.try_clone()?).stderr(words);
        let name = command.get_program().to_owned();
        let process = command.spawn().during(format!("cannot start {}", name.display()))?;
        let mut emulator = Emulator { cloud, port, process, dir };
        wait_until("the server listens", TIMEOUT, || {
            let ended = emulator.process.try_wait()?;
            ensure!(ended.is_none(), "the server exited: {}", fs::read_to_string(&log)?);
            Ok(TcpStream::connect(("127.0.0.1", port)).is_ok())
        })?;
        match cloud {
            Cloud::Gcs => {}
            Cloud::Azure => drop(emulator.container("make", &[])?),
            // MinIO listens before its storage is ready.
            Cloud::Minio => {
                wait_until("a bucket is created", TIMEOUT, || Ok(emulator.bucket("make", &[]).is_ok()))?;
            }
        }
        Ok(emulator)
    }

    /// The URL for `--store`.
    pub fn url(&self, prefix: &str) -> String {
        format!("{}://{BUCKET}/{prefix}", self.cloud.scheme())
    }

    /// The URL for `--endpoint`.
    pub fn endpoint(&self) -> String {
        let root = format!("http://127.0.0.1:{}", self.port);
        match self.cloud {
            Cloud::Gcs | Cloud::Minio => root,
            Cloud::Azure => format!("{root}/{ACCOUNT}"),
        }
    }

    /// Environment variables with valid credentials.
    pub fn credentials(&self) -> Vec<(&'static str, String)> {
        match self.cloud {
            Cloud::Gcs => {
                let file = self.dir.join("account.json");
                vec![("GOOGLE_APPLICATION_CREDENTIALS", file.to_string_lossy().into_owned())]
            }
            Cloud::Azure => account(KEY),
            Cloud::Minio => {
                let mut variables = keys(MINIO_KEY);
                variables.extend(NO_CERTIFICATES.map(|(name, value)| (name, value.to_owned())));
                variables
            }
        }
    }

    /// Environment variables with credentials that the server rejects.
    pub fn wrong_credentials(&self) -> Check<Vec<(&'static str, String)>> {
        match self.cloud {
            Cloud::Gcs => {
                let file = service_account(&self.dir, "stranger")?;
                Ok(vec![("GOOGLE_APPLICATION_CREDENTIALS", file.to_string_lossy().into_owned())])
            }
            Cloud::Azure => Ok(account(&KEY.replace("Eby8", "Abc8"))),
            Cloud::Minio => Ok(keys("another-secret")),
        }
    }

    /// Adds the credentials to a mount.
    pub fn with_credentials(&self, mount: Mount) -> Mount {
        self.credentials().iter().fold(mount, |mount, (name, value)| mount.with_variable(name, value))
    }

    /// Adds the credentials to a program.
    pub fn tool_with_credentials(&self, tool: Tool) -> Tool {
        self.credentials().iter().fold(tool, |tool, (name, value)| tool.env(name, value))
    }

    /// The names and sizes of the objects under `prefix`, sorted.
    pub fn objects(&self, prefix: &str) -> Check<Vec<(String, u64)>> {
        let output = match self.cloud {
            Cloud::Gcs => {
                let found =
                    Tool::shell("find . -type f -printf '%P %s\\n'").within(self.dir.join("buckets").join(BUCKET));
                found.ok()?
            }
            Cloud::Azure => self.container("list", &[])?,
            Cloud::Minio => self.bucket("list", &[])?,
        };
        let parsed = output.lines().filter_map(|line| line.rsplit_once(' '));
        let mut found: Vec<(String, u64)> = parsed
            .filter(|(name, _)| name.starts_with(&format!("{prefix}/")))
            .map(|(name, len)| len.parse().map(|len| (name.to_owned(), len)))
            .collect::<Result<_, _>>()
            .map_err(|error| Stop::Failed(format!("{output:?}: {error}")))?;
        found.sort();
        Ok(found)
    }

    /// Deletes an object behind the daemon's back.
    pub fn delete(&self, name: &str) -> Check {
        match self.cloud {
            Cloud::Gcs => Ok(fs::remove_file(self.dir.join("buckets").join(BUCKET).join(name))?),
            Cloud::Azure => self.container("delete", &[name]).map(drop),
            Cloud::Minio => self.bucket("delete", &[name]).map(drop),
        }
    }

    /// Creates an empty object behind the daemon's back.
    pub fn make_empty(&self, name: &str) -> Check {
        match self.cloud {
            Cloud::Gcs => {
                let file = self.dir.join("buckets").join(BUCKET).join(name);
                Tool::new("install").args(["-D", "/dev/null"]).arg(file).ok().map(drop)
            }
            Cloud::Azure => self.container("put", &[name]).map(drop),
            Cloud::Minio => self.bucket("put", &[name]).map(drop),
        }
    }

    /// Runs a command of `bucket.py` on MinIO.
    pub fn bucket(&self, what: &str, more: &[&str]) -> Check<String> {
        let tool = Tool::python(include_str!("bucket.py"));
        tool.args([what, &self.endpoint(), MINIO_USER, MINIO_KEY, BUCKET]).args(more).ok()
    }

    fn container(&self, what: &str, more: &[&str]) -> Check<String> {
        let tool = Tool::python(include_str!("container.py"));
        tool.args([what, &self.endpoint(), ACCOUNT, KEY, BUCKET]).args(more).ok()
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait().map(drop)) {
            eprintln!("cannot stop the server of {}://: {error}", self.cloud.scheme());
        }
    }
}

fn account(key: &str) -> Vec<(&'static str, String)> {
    vec![("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT.to_owned()), ("AZURE_STORAGE_ACCOUNT_KEY", key.to_owned())]
}

fn keys(secret: &str) -> Vec<(&'static str, String)> {
    vec![
        ("AWS_ACCESS_KEY_ID", MINIO_USER.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
        ("AWS_REGION", "us-east-1".to_owned()),
    ]
}

fn minio(lab: &Lab, dir: &Path, port: u16) -> Command {
    let installed = lab.tools.parent().map(|tools| tools.join("minio/bin/minio")).filter(|program| program.exists());

    let mut command = Command::new(installed.unwrap_or("minio".into()));
    command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{port}")]).arg(dir.join("data"));
    command.envs([("MINIO_ROOT_USER", MINIO_USER), ("MINIO_ROOT_PASSWORD", MINIO_KEY), ("MINIO_BROWSER", "off")]);
    command.env("MINIO_UPDATE", "off");
    command
}

fn azurite(lab: &Lab, dir: &Path, port: u16) -> Check<Command> {
    let program = match lab.tools.parent() {
        Some(tools) => tools.join("azurite/node_modules/azurite/dist/src/blob/main.js"),
        None => lab.tools.clone(),
    };
    ensure!(program.exists(), "Azurite is not at {}: `scripts/test clouds` installs it", program.display());
    let mut command = Command::new("node");
    command.arg(program).args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
    command.args(["--silent", "--disableTelemetry", "--skipApiVersionCheck", "--location"]).arg(dir);
    Ok(command)
}

fn gcs(dir: &Path, port: u16) -> Check<Command> {
    service_account(dir, "account")?;
    let key = dir.join("account.pub");
    Tool::new("openssl").args(["pkey", "-pubout", "-in"]).arg(dir.join("account.pem")).arg("-out").arg(&key).ok()?;
    let buckets = dir.join("buckets");
    fs::create_dir_all(buckets.join(BUCKET))?;
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("gcs.py")]).arg(buckets).arg(key).arg(port.to_string());
    Ok(command)
}

/// Writes a service account file with a new key, in the format of Google's console.
fn service_account(dir: &Path, name: &str) -> Check<PathBuf> {
    let key = dir.join(format!("{name}.pem"));
    let make = Tool::new("openssl").args(["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048", "-out"]);
    make.arg(&key).ok()?;
    let pem = fs::read_to_string(&key)?;
    let file = dir.join(format!("{name}.json"));
    let account = serde_json::json!({
        "type": "service_account",
        "private_key_id": "1",
        "private_key": pem,
        "client_email": format!("{name}@tests.example"),
        "client_id": "1",
    });
    fs::write(&file, account.to_string())?;
    Ok(file)
}
