//! A Valkey server with a password, or a Redis server where Valkey is not installed.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use super::Authority;
use super::process::Process;
use crate::failure::{Check, Stop, ensure};
use crate::janitor::Janitor;

/// A cache server. It saves nothing, so it is empty after a restart.
pub struct Valkey {
    process: Process,
    port: u16,
    authority: Option<Authority>,
    dir: Janitor,
}

impl Valkey {
    /// The password in [`Valkey::url`], for tests that check that it is never shown.
    pub const PASSWORD: &str = "valkey-test-password";

    /// Starts a server without TLS.
    pub fn start() -> Check<Valkey> {
        Valkey::create(None)
    }

    /// Starts a server that requires TLS, with a certificate from [`Valkey::authority`].
    pub fn start_with_tls() -> Check<Valkey> {
        Valkey::create(Some(Authority::new()?))
    }

    fn create(authority: Option<Authority>) -> Check<Valkey> {
        let (dir, port) = (Janitor::temporary()?, crate::ports::own()?);
        let mut server = Command::new(program()?);
        server.args(["--bind", "127.0.0.1", "--save", "", "--requirepass", Valkey::PASSWORD]);
        // The sweep finds processes by the directory in their command line.
        server.args(["--set-proc-title", "no", "--dir"]).arg(dir.path());
        server.arg("--unixsocket").arg(dir.path().join("socket"));
        match authority.as_ref().map(Authority::server_files) {
            None => server.args(["--port", &port.to_string()]),
            Some((certificate, key)) => {
                server.args(["--port", "0", "--tls-port", &port.to_string(), "--tls-auth-clients", "no"]);
                server.arg("--tls-cert-file").arg(certificate).arg("--tls-key-file").arg(key)
            }
        };
        let process = Process::start(server, dir.path().join("log"), "Ready to accept connections")?;
        Ok(Valkey { process, port, authority, dir })
    }

    /// The server's URL, with the password and without parameters.
    pub fn url(&self) -> String {
        let scheme = if self.authority.is_some() { "rediss" } else { "redis" };
        format!("{scheme}://:{}@127.0.0.1:{}", Valkey::PASSWORD, self.port)
    }

    /// The URL of the server's Unix socket, with the password.
    pub fn socket_url(&self) -> String {
        format!("unix://{}/socket?pass={}", self.dir.path().display(), Valkey::PASSWORD)
    }

    /// The authority that issued the server's certificate, if it has one.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// Runs a Lua script that returns nothing.
    pub fn eval(&self, script: &str) -> Check {
        let mut stream = UnixStream::connect(self.dir.path().join("socket"))?;
        let eval = format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0", script.len());
        stream.write_all(format!("AUTH {}\r\n{eval}\r\nQUIT\r\n", Valkey::PASSWORD).as_bytes())?;
        let mut replies = String::new();
        stream.read_to_string(&mut replies)?;
        ensure!(replies == "+OK\r\n$-1\r\n+OK\r\n", "{script}: {replies:?}");
        Ok(())
    }

    /// Shuts the server down.
    pub fn stop(&mut self) -> Check {
        self.process.stop(Signal::TERM)
    }

    /// Kills the server, as in a crash.
    pub fn kill(&mut self) -> Check {
        self.process.kill()
    }

    /// Starts the server again on the same port.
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

impl Drop for Valkey {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("cannot stop the cache server: {error:?}");
        }
    }
}

fn program() -> Check<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let find = |name| std::env::split_paths(&path).map(|dir| dir.join(name)).find(|program| program.is_file());
    let missing =
        || Stop::Failed("no cache server is installed: apt-get install valkey-server, or redis-server".into());
    ["valkey-server", "redis-server"].into_iter().find_map(find).ok_or_else(missing)
}
