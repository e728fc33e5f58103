//! PostgreSQL crashes under pgbench load, recovers, and is consistent afterwards.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Signal, test_kill_process};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::postgres_programs;
use nexus_harness::tool::{Tool, wait_until};

/// Stops the server in immediate mode after a load, and verifies its recovery.
pub fn run(lab: &Lab) -> Check {
    let mut target = lab.target("postgres")?;
    let server = Server::new(lab, target.root())?;
    server.start()?;
    server.tool("pgbench", &["-i", "-s", "3", "-q"])?.ok()?;
    let seconds = lab.scale("6", "120");
    server.tool("pgbench", &["-c", "4", "-T", seconds])?.ok()?;
    server.control(&["stop", "-m", "immediate"])?;
    server.start()?;
    server.check()?;
    server.control(&["stop", "-m", "fast"])?;
    target.remount()?;
    server.start()?;
    server.check()?;
    server.control(&["stop", "-m", "fast"])?;
    drop(server);
    target.finish()
}

/// Kills the file system's daemon under load, and verifies the server's recovery.
pub fn run_with_daemon_killed(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let mut target = lab.target("postgres")?;
    let server = Server::new(lab, target.root())?;
    server.start()?;
    server.tool("pgbench", &["-i", "-s", "2", "-q"])?.ok()?;
    let load = server.tool("pgbench", &["-c", "4", "-t", "100000"])?;
    let load = std::thread::spawn(move || load.run());
    wait_until("the load is under way", Duration::from_secs(60), || {
        let count = server.query("select count(*) from pgbench_history")?;
        Ok(count.trim().parse::<u64>().is_ok_and(|count| count > 300))
    })?;
    let committed: u64 = server.query("select count(*) from pgbench_history")?.trim().parse()?;
    let pid = server.pid()?;
    if let Some(mount) = target.mount() {
        mount.kill()?;
    }
    let _ = load.join();
    end(pid)?;
    if let Some(mount) = target.mount() {
        mount.fsck()?;
        mount.start()?;
    }
    server.start()?;
    server.check()?;
    let now: u64 = server.query("select count(*) from pgbench_history")?.trim().parse()?;
    ensure!(now >= committed, "{committed} transactions were committed, {now} survived");
    server.control(&["stop", "-m", "fast"])?;
    drop(server);
    target.finish()
}

/// A server with its data on the mount, and its socket on the host file system.
struct Server {
    programs: PathBuf,
    dir: PathBuf,
    sockets: Scratch,
}

impl Server {
    fn new(lab: &Lab, root: &Path) -> Check<Server> {
        let server = Server {
            programs: postgres_programs()?,
            dir: root.join("postgres"),
            sockets: Scratch::new(&lab.scratch, "socket")?,
        };
        fs::create_dir(&server.dir)?;
        for dir in [&server.dir, server.sockets.path()] {
            Tool::new("chown").arg("postgres").arg(dir).ok()?;
        }
        let data = server.data();
        server.as_postgres("initdb")?.args(["-A", "trust", "-D"]).arg(data).ok()?;
        Ok(server)
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn as_postgres(&self, program: &str) -> Check<Tool> {
        Ok(Tool::new("runuser")
            .args(["-u", "postgres", "--"])
            .arg(self.programs.join(program))
            .within(self.sockets.path()))
    }

    /// A PostgreSQL client program that connects to this server.
    fn tool(&self, program: &str, args: &[&str]) -> Check<Tool> {
        let tool = self.as_postgres(program)?.args(args).arg("-h").arg(self.sockets.path());
        Ok(tool.arg("postgres").timeout_s(600))
    }

    fn control(&self, args: &[&str]) -> Check {
        let tool = self.as_postgres("pg_ctl")?.args(["-w", "-t", "120", "-D"]).arg(self.data());
        tool.args(args).ok().map(|_| ())
    }

    fn start(&self) -> Check {
        let options = format!("-c listen_addresses='' -k {}", self.sockets.path().display());
        let log = self.sockets.path().join("log");
        let result = self.control(&["start", "-o", &options, "-l", &log.to_string_lossy()]);
        result.map_err(|stop| {
            let output = fs::read_to_string(&log).unwrap_or_default();
            let last: Vec<&str> = output.lines().rev().take(6).collect();
            stop.during(format!("its log, backwards: {}", last.join(" | ")))
        })
    }

    fn query(&self, query: &str) -> Check<String> {
        self.tool("psql", &["-X", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-c", query])?.ok()
    }

    /// Verifies that the balances add up and the indexes agree with the tables.
    fn check(&self) -> Check {
        let sums = "select (select sum(abalance) from pgbench_accounts) = (select coalesce(sum(delta), 0) from \
                    pgbench_history) and (select sum(bbalance) from pgbench_branches) = (select coalesce(sum(delta), 0) \
                    from pgbench_history)";
        let answer = self.query(sums)?;
        ensure!(answer.trim() == "t", "the books do not balance: {answer}");
        self.query("create extension if not exists amcheck")?;
        let indexes = "select count(bt_index_check(c.oid, true)) from pg_class c join pg_am a on a.oid = c.relam \
                       where a.amname = 'btree' and c.relkind = 'i' and c.relpersistence = 'p'";
        self.query(indexes).map(|_| ()).during("amcheck")
    }

    fn pid(&self) -> Check<u32> {
        let file = fs::read_to_string(self.data().join("postmaster.pid"))?;
        Ok(file.lines().next().unwrap_or_default().trim().parse()?)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Ok(pid) = self.pid() {
            let _ = end(pid);
        }
    }
}

/// Stops a server immediately, with SIGQUIT.
fn end(pid: u32) -> Check {
    let process = rustix::process::Pid::from_raw(pid as i32);
    let lives = || process.is_some_and(|process| test_kill_process(process).is_ok());
    if lives() {
        signal(pid, Signal::QUIT)?;
    }
    wait_until("the server exits", Duration::from_secs(60), || Ok(!lives()))
}
