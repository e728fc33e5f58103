//! The guide's two recipes for a database, with PostgreSQL: an outage of the store, and then the loss of the machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::{Process, postgres_programs};
use nexus_harness::tool::Tool;
use rustix::process::Signal;

use super::site::{Owner, Site, URL};

/// The server refuses to run as root.
const AS_POSTGRES: [&str; 3] = ["--reuid=postgres", "--regid=postgres", "--clear-groups"];
/// The transactions of one round. Each adds the next number to a table.
const COMMITS: usize = 20;

/// A running server with the default settings for durability.
struct Database {
    process: Process,
    port: String,
    log: PathBuf,
}

pub fn without_loss(lab: &Lab) -> Check {
    let mut site = Site::start(lab, Owner::Volume, |mount| {
        mount.with_arguments(&["--store-backup", "fsync"]).with_options("hard")
    })?;
    let database = Database::create(&site)?;
    site.proxy.set(Link::Down);
    thread::scope(|scope| {
        let client = scope.spawn(|| database.commit());
        // Longer than a request's deadline, and with `--full` than the wait for a backup too.
        thread::sleep(Duration::from_secs(lab.shorten(36, 100)));
        let has_waited = !client.is_finished();
        site.proxy.set(Link::Up);
        let Ok(result) = client.join() else { fail!("the client has panicked") };
        result.during(fs::read_to_string(&database.log)?)?;
        ensure!(has_waited, "transactions have committed without the store");
        Ok(())
    })?;
    let rows = rows_after_loss(lab, &mut site, database)?;
    ensure!(rows == 2 * COMMITS, "{rows} transactions are left");
    Ok(())
}

pub fn local_commits(lab: &Lab) -> Check {
    let flags = ["--store-fsync", "local", "--store-backup", "10s"];
    let mut site = Site::start(lab, Owner::Volume, |mount| mount.with_arguments(&flags).with_options("hard"))?;
    let database = Database::create(&site)?;
    thread::scope(|scope| {
        // The backup is taken among transactions.
        let flush = scope.spawn(|| site.node.ok("flush --mount ."));
        while !flush.is_finished() {
            database.commit()?;
        }
        let Ok(flushed) = flush.join() else { fail!("a thread has panicked") };
        flushed
    })?;
    site.proxy.set(Link::Down);
    let before_outage = database.rows()?;
    database.commit().during("committing during the outage")?;
    let rows = rows_after_loss(lab, &mut site, database)?;
    ensure!((COMMITS..=before_outage).contains(&rows), "{rows} of {before_outage} transactions are left");
    Ok(())
}

/// Loses the machine, restores the volume on another, and checks the database there.
fn rows_after_loss(lab: &Lab, site: &mut Site, database: Database) -> Check<usize> {
    let log = fs::read_to_string(&database.log)?;
    ensure!(!log.contains("PANIC") && !log.contains("ERROR"), "{log}");
    site.node.mount.kill()?;
    drop(database);
    site.proxy.set(Link::Up);
    let scratch = Scratch::new(&lab.scratch, "restored")?;
    let mut mount = site.server.credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?).with_options("hard");
    mount.program().args(["restore", URL, "--endpoint", &site.endpoint, "--data"]).arg(mount.data()).ok()?;
    mount.start()?;
    let database = Database::start(&mount.point().join("zone"), &scratch)?;
    database.run("create extension amcheck; select bt_index_check('numbers_pkey', true);")?;
    database.rows()
}

impl Database {
    /// Creates a cluster, and commits one round.
    fn create(site: &Site) -> Check<Database> {
        let dir = &site.node.zone;
        Tool::new("chown").arg("postgres:").arg(dir).ok()?;
        let initdb = Tool::new("setpriv").args(AS_POSTGRES).arg(postgres_programs()?.join("initdb"));
        initdb.args(["--no-sync", "--data-checksums", "--auth=trust"]).arg(dir).within("/").ok()?;
        site.node.ok("flush --mount .")?;
        let database = Database::start(dir, &site.scratch)?;
        database.run("create table numbers (number int primary key);")?;
        database.commit()?;
        Ok(database)
    }

    fn start(dir: &Path, scratch: &Scratch) -> Check<Database> {
        let port = nexus_harness::ports::own()?.to_string();
        let mut server = Command::new("setpriv");
        server.args(AS_POSTGRES).arg(postgres_programs()?.join("postgres")).arg("-D").arg(dir).current_dir("/");
        server.args(["-h", "127.0.0.1", "-p", &port, "-k", "", "--shared_buffers=16MB"]);
        server.arg("--recovery_init_sync_method=syncfs");
        let log = scratch.path().join("postgres.log");
        Ok(Database { process: Process::start(server, log.clone(), "database system is ready to accept")?, port, log })
    }

    fn run(&self, statements: &str) -> Check<String> {
        let psql = Tool::new(postgres_programs()?.join("psql")).args(["-XAtq", "-v", "ON_ERROR_STOP=1"]);
        psql.args(["-h", "127.0.0.1", "-p", &self.port, "-U", "postgres"]).input(statements.into()).ok()
    }

    fn commit(&self) -> Check {
        self.run(&"insert into numbers select count(*) + 1 from numbers;\n".repeat(COMMITS)).map(drop)
    }

    /// The number of transactions, which must have no gap.
    fn rows(&self) -> Check<usize> {
        self.run("select count(*) from numbers having count(*) = max(number);")?
            .trim()
            .parse::<usize>()
            .during("counting")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Unlike SIGKILL, an immediate shutdown removes the server's shared memory.
        if let Err(error) = self.process.stop(Signal::QUIT) {
            eprintln!("cannot stop PostgreSQL: {error:?}");
        }
    }
}
