//! A PostgreSQL server with password authentication.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::{Uid, User};
use rustix::process::Signal;

use super::Authority;
use super::process::Process;
use crate::failure::{Check, During, Stop, ensure};
use crate::janitor::Janitor;

/// A PostgreSQL server with one empty database. It does not sync, so it survives a kill but not a power loss.
pub struct Postgres {
    process: Process,
    port: u16,
    authority: Option<Authority>,
    dir: Janitor,
}

impl Postgres {
    /// The password in [`Postgres::url`], for tests that check that it is never shown.
    pub const PASSWORD: &str = "postgres-test-password";

    /// Starts a server without TLS.
    pub fn start() -> Check<Postgres> {
        Postgres::create(&postgres_programs()?, None)
    }

    /// Starts a server without TLS from another installation's directory of programs.
    pub fn start_from(programs: &Path) -> Check<Postgres> {
        Postgres::create(programs, None)
    }

    /// Starts a server that also offers TLS, with a certificate from [`Postgres::authority`].
    pub fn start_with_tls() -> Check<Postgres> {
        Postgres::create(&postgres_programs()?, Some(Authority::new()?))
    }

    /// Starts a server that also offers TLS, with the certificate of `authority`.
    pub fn start_with(authority: Authority) -> Check<Postgres> {
        Postgres::create(&postgres_programs()?, Some(authority))
    }

    fn create(programs: &Path, authority: Option<Authority>) -> Check<Postgres> {
        let (dir, port) = (Janitor::temporary()?, crate::ports::own()?);
        // The server refuses to run as root.
        let user = match Uid::effective().is_root() {
            true => User::from_name("postgres")?,
            false => None,
        };
        let (uid, gid) = user.map(|user| (user.uid.as_raw(), user.gid.as_raw())).unzip();
        let command = |program: &str| {
            let mut command = Command::new(programs.join(program));
            command.current_dir(dir.path()).arg("-D").arg(dir.path().join("data"));
            if let (Some(uid), Some(gid)) = (uid, gid) {
                command.uid(uid).gid(gid);
            }
            command
        };
        fs::write(dir.path().join("password"), Postgres::PASSWORD)?;
        chown(dir.path(), uid, gid)?;
        chown(dir.path().join("password"), uid, gid)?;
        let options = ["-U", "nexus", "-A", "scram-sha-256", "--pwfile=password", "-E", "UTF8", "--locale=C", "-N"];
        let created = command("initdb").args(options).output().during("cannot start initdb")?;
        ensure!(created.status.success(), "initdb failed: {}", String::from_utf8_lossy(&created.stderr));

        let mut server = command("postgres");
        server.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-F", "-k"]).arg(dir.path());
        server.args(["--shared_buffers=16MB", "--dynamic_shared_memory_type=mmap"]);
        // The sweep finds processes by the directory in their command line, and children show this name in theirs.
        server.arg(format!("--cluster_name={}", dir.path().display()));
        if let Some((certificate, key)) = authority.as_ref().map(Authority::server_files) {
            chown(&key, uid, gid)?;
            server.arg("--ssl=on").arg(format!("--ssl_cert_file={}", certificate.display()));
            server.arg(format!("--ssl_key_file={}", key.display()));
        }
        let process = Process::start(server, dir.path().join("log"), "database system is ready to accept")?;
        Ok(Postgres { process, port, authority, dir })
    }

    /// The URL of the database, with the password and without parameters.
    pub fn url(&self) -> String {
        format!("postgres://nexus:{}@127.0.0.1:{}/postgres", Postgres::PASSWORD, self.port)
    }

    /// The port that it listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Restarts the server as a standby that has no primary, or as a primary again.
    pub fn restart_as_standby(&mut self, is_standby: bool) -> Check {
        self.stop()?;
        let marker = self.dir.path().join("data/standby.signal");
        if is_standby {
            fs::write(marker, "")?
        } else {
            fs::remove_file(marker)?
        }
        self.restart()
    }

    /// Starts PgBouncer in transaction mode in front of the server, with one connection for all its clients.
    pub fn pooler(&self) -> Check<Pooler> {
        let dir = Janitor::temporary()?;
        let port = crate::ports::own()?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        fs::write(dir.path().join("users"), format!("\"nexus\" \"{}\"\n", Postgres::PASSWORD))?;
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}/users\npool_mode = transaction\n\
             default_pool_size = 1\n",
            self.port,
            dir.path().display()
        );
        fs::write(dir.path().join("pool.ini"), settings)?;
        let mut command = Command::new("/usr/sbin/pgbouncer");
        if Uid::effective().is_root() {
            command.args(["-u", "postgres"]);
        }
        command.arg(dir.path().join("pool.ini"));
        let process = Process::start(command, dir.path().join("log"), "process up")?;
        Ok(Pooler { url: self.url().replace(&self.port.to_string(), &port.to_string()), process, _dir: dir })
    }

    /// The URL of the database's Unix socket, which other network namespaces can reach too.
    pub fn socket_url(&self) -> String {
        format!(
            "postgres://nexus:{}@/postgres?host={}&port={}",
            Postgres::PASSWORD,
            self.dir.path().display(),
            self.port
        )
    }

    /// The authority that issued the server's certificate, if it has one.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// Shuts the server down, which ends its sessions with an error message.
    pub fn stop(&mut self) -> Check {
        self.process.stop(Signal::INT)
    }

    /// Kills the server, as in a crash.
    pub fn kill(&mut self) -> Check {
        self.process.kill()
    }

    /// Starts the server again, with the same port and data.
    pub fn restart(&mut self) -> Check {
        self.process.restart()
    }

    /// Suspends the server. Connections stay open, and new ones get no response.
    pub fn pause(&self) -> Check {
        self.process.pause()
    }

    /// Lets a suspended server continue.
    pub fn resume(&self) -> Check {
        self.process.resume()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // Unlike SIGKILL, an immediate shutdown removes the server's System V shared memory.
        if let Err(error) = self.process.stop(Signal::QUIT) {
            eprintln!("cannot stop PostgreSQL: {error:?}");
        }
    }
}

/// A connection pooler.
pub struct Pooler {
    /// The URL of the database behind it.
    pub url: String,
    process: Process,
    _dir: Janitor,
}

impl Drop for Pooler {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill() {
            eprintln!("cannot stop PgBouncer: {error:?}");
        }
    }
}

/// Debian's directory for the programs of the newest installed server.
pub fn postgres_programs() -> Check<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("initdb").exists()).max();
    newest.ok_or_else(|| Stop::Failed("PostgreSQL is not installed: apt-get install postgresql".to_owned()))
}
