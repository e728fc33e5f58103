//! Distros and `nexus-fuse config`, with real PostgreSQL, Valkey and S3 servers.

use std::fs;
use std::path::PathBuf;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::is_mount_point;
use nexus_harness::remote::Server;
use nexus_harness::s3;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::{Postgres, Valkey};
use nexus_harness::status;
use nexus_harness::tool::Tool;
use serde_json::{Value, json};

const ALL: &str = "agents auth context event-bus event-log hooks namespaces rebac scheduler search skills usage-log";

pub fn cases(_: &Lab) -> Vec<Case> {
    vec![
        Case::new("distro server loads all services, and embedded keeps the audit log", server_then_embedded),
        Case::new("distro embedded leaves serve the services that its clients need", serve),
        Case::new("distro server fails if it cannot start the audit log", server_without_log),
        Case::new("distro cloud names all that is missing and creates nothing", cloud_unset),
        Case::new("distro cloud uses its servers, and names all that do not work", cloud),
        Case::new("a start on another kind of record store says so", changed_record_store),
        Case::new("distro settings are printed with their sources by config", config),
    ]
    .into_iter()
    .map(|case| case.requires(Lab::needs_mount))
    .collect()
}

/// A user's shell, in a directory with the volume `data`, the mount point `mnt` and the file `config.toml`.
struct Shell {
    binary: PathBuf,
    scratch: Scratch,
}

impl Shell {
    fn new(lab: &Lab, file: &str) -> Check<Shell> {
        let shell = Shell { binary: lab.binary.clone(), scratch: Scratch::new(&lab.scratch, "distro")? };
        shell.configure(file)?;
        Ok(shell)
    }

    fn configure(&self, file: &str) -> Check {
        Ok(fs::write(self.path("config.toml"), format!("data = './data'\n{file}"))?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn command(&self, line: &str) -> Tool {
        let tool = Tool::new(&self.binary).args(line.split_whitespace()).within(self.scratch.path()).timeout_s(120);
        tool.env("AWS_ACCESS_KEY_ID", s3::KEYS.0)
            .env("AWS_SECRET_ACCESS_KEY", s3::KEYS.1)
            .env("AWS_REGION", "us-east-1")
    }

    fn ok(&self, line: &str) -> Check<String> {
        self.command(line).ok().during(line)
    }

    /// Mounts in the background, and returns what `mount` printed.
    fn mount(&self, flags: &str) -> Check<String> {
        self.ok(&format!("mount mnt --config config.toml {flags}"))
    }

    /// Checks the loaded services, and unmounts.
    fn unmount_with(&self, expected: &str) -> Check {
        check_loaded(&self.ok("service ls --json --mount ./mnt")?, expected)?;
        self.ok("umount ./mnt").map(drop)
    }

    /// Checks that each way of starting a daemon fails with a message that has all `parts` and no password.
    fn refuses_to_start(&self, commands: &[&str], parts: &[&str]) -> Check {
        for command in commands {
            let ended = self.command(&format!("{command} --config config.toml")).run()?;
            let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
            ensure!(ended.code == 1 && ended.err.lines().any(has_all), "{command}: expected {parts:?}: {ended:?}");
            let output = format!("{}{}", ended.out, ended.err);
            ensure!(!output.contains(Postgres::PASSWORD) && !output.contains(Valkey::PASSWORD), "{output}");
        }
        Ok(())
    }

    fn has_created_nothing(&self) -> Check {
        ensure!(!self.path("data").exists() && !self.path("mnt").exists(), "a directory was created");
        Ok(())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if is_mount_point(&self.path("mnt")).unwrap_or(false)
            && let Err(error) = self.ok("umount ./mnt")
        {
            eprintln!("cannot unmount: {error:?}");
        }
    }
}

/// Checks the output of `service ls --json`. `expected` has the loaded services in alphabetical order.
fn check_loaded(listing: &str, expected: &str) -> Check {
    let services: Value = status::parse(listing)?;
    let loaded = services.as_array().into_iter().flatten().filter(|one| one.get("loaded") == Some(&json!(true)));
    let mut names: Vec<_> = loaded.filter_map(|one| one.get("name")?.as_str()).collect();
    names.sort_unstable();
    ensure!(names.join(" ") == expected, "expected the services {expected}, got {names:?}");
    Ok(())
}

fn serve(lab: &Lab) -> Check {
    let server = Server::with(lab, false, |daemon| daemon.with_variable("NEXUS_DISTRO", "embedded"))?;
    check_loaded(&server.ok("service ls --json")?, "agents auth event-bus event-log namespaces rebac usage-log")?;
    server.finish([])
}

fn server_then_embedded(lab: &Lab) -> Check {
    let shell = Shell::new(lab, "distro = 'server'")?;
    for flags in ["--distro embedded", "--services none"] {
        let printed = shell.mount(flags)?;
        shell.unmount_with("usage-log")?;
        ensure!(!printed.contains("services") && !shell.path("data/services").exists(), "{flags}: {printed}");
    }
    shell.mount("")?;
    fs::write(shell.path("mnt/first"), "1")?;
    shell.unmount_with(ALL)?;
    let printed = shell.mount("--distro embedded")?;
    ensure!(printed.contains("keeps the services") && printed.contains("event-log"), "no note: {printed}");
    fs::write(shell.path("mnt/second"), "2")?;
    let log = shell.ok("log --mount ./mnt")?;
    ensure!(log.contains("first") && log.contains("second"), "a change is not in the log: {log}");
    shell.unmount_with(ALL)
}

fn server_without_log(lab: &Lab) -> Check {
    let shell = Shell::new(lab, "")?;
    shell.mount("")?;
    shell.unmount_with("usage-log")?;
    // The volume cannot record its services.
    std::os::unix::fs::symlink("missing/services", shell.path("data/services"))?;
    shell.refuses_to_start(&["mount mnt --distro server"], &["cannot start with the service"])?;
    ensure!(!is_mount_point(&shell.path("mnt"))?, "the volume is mounted without its services");
    Ok(())
}

fn cloud_unset(lab: &Lab) -> Check {
    let shell = Shell::new(lab, "distro = 'cloud'")?;
    shell.refuses_to_start(
        &["mount mnt", "mount mnt -f", "serve --listen 127.0.0.1:0"],
        &["PostgreSQL is missing", "Valkey is missing", "the bucket is missing"],
    )?;
    shell.has_created_nothing()?;
    shell.mount("--record-store sqlite --cache-store none --object-store local")?;
    shell.unmount_with(ALL)
}

fn changed_record_store(lab: &Lab) -> Check {
    let shell = Shell::new(lab, "")?;
    let postgres = Postgres::start()?;
    let flag = format!("--record-store {}", postgres.url());
    let start = |flags: &str| -> Check<String> {
        let printed = shell.mount(flags)?;
        shell.ok("user ls --mount ./mnt")?;
        shell.ok("umount ./mnt")?;
        Ok(printed)
    };
    ensure!(!start(&flag)?.contains("not used"), "a new volume has a note");
    for _ in 0..2 {
        let printed = start("")?;
        ensure!(printed.contains("the record store is SQLite") && !printed.contains(Postgres::PASSWORD), "{printed}");
    }
    ensure!(start(&flag)?.contains("records.db are not used"), "the records in SQLite are not mentioned");
    fs::remove_file(shell.path("data/record-store"))?;
    ensure!(!start("")?.contains("not used"), "following the note's advice does not end it");
    Ok(())
}

fn cloud(lab: &Lab) -> Check {
    let shell = Shell::new(lab, "")?;
    let (mut postgres, mut valkey) = (Postgres::start()?, Valkey::start()?);
    let mut s3 = s3::Server::start(lab, &shell.scratch)?;
    let servers = format!("distro = 'cloud'\nrecord_store = '{}'\ncache_store = '{}'\n", postgres.url(), valkey.url());
    let broken = ["PostgreSQL cannot be used", "Valkey cannot be used", "the bucket cannot be used"];

    let wrong_passwords = servers.replace('@', "x@");
    shell.configure(&format!("{wrong_passwords}store = 's3://absent/v'\nendpoint = '{}'", s3.endpoint()))?;
    shell.refuses_to_start(&["mount mnt"], &broken)?;
    shell.has_created_nothing()?;

    shell.configure(&servers)?;
    shell.mount(&format!("--store {} --endpoint {}", s3.url("v"), s3.endpoint()))?;
    fs::write(shell.path("mnt/file"), "content")?;
    shell.ok("flush --mount ./mnt")?;
    shell.ok("user add bob --mount ./mnt")?;
    shell.unmount_with(ALL)?;
    ensure!(!s3.blobs("v")?.is_empty(), "the content is not in the bucket");
    ensure!(!shell.path("data/services/records.db").exists(), "the records are in SQLite");

    // The volume has saved its bucket. A start on SQLite leaves records that the next one must mention.
    shell.mount("--record-store sqlite")?;
    shell.ok("user add eve --mount ./mnt")?;
    shell.unmount_with(ALL)?;
    let printed = shell.mount("")?;
    ensure!(printed.contains("records.db are not used") && !printed.contains(Postgres::PASSWORD), "{printed}");
    let users = shell.ok("user ls --mount ./mnt")?;
    ensure!(users.contains("bob") && !users.contains("eve"), "the users are not those in PostgreSQL: {users}");
    shell.unmount_with(ALL)?;

    postgres.stop()?;
    valkey.stop()?;
    // A server that is down is retried for several seconds, whereas a missing bucket fails at once.
    if lab.scale(false, true) {
        s3.stop()?;
    } else {
        fs::remove_dir_all(s3.dir().join("bucket"))?;
    }
    shell.refuses_to_start(&["mount mnt"], &broken)
}

fn config(lab: &Lab) -> Check {
    let shell = Shell::new(lab, &format!("record_store = 'postgres://me:{}@127.0.0.1/n'", Postgres::PASSWORD))?;
    let run = |line| shell.command(line).env("NEXUS_DISTRO", "cloud").ok();
    let (text, json) = (run("config --config config.toml")?, run("config mnt --config config.toml --log warn --json")?);
    ensure!(!format!("{text}{json}").contains(Postgres::PASSWORD), "a password is shown: {text}{json}");
    ensure!(text.lines().any(|line| line.split_whitespace().eq(["services", "all", "distro", "cloud"])), "{text}");
    let json: Value = status::parse(&json)?;
    for (key, value, kind, name) in [
        ("distro", "cloud", "variable", "NEXUS_DISTRO"),
        ("record_store", "postgres://127.0.0.1/n", "file", "config.toml"),
        ("log", "warn", "flag", "--log"),
    ] {
        let row = json!({ "key": key, "value": value, "sources": [{ "kind": kind, "name": name }] });
        let rows = json.get("settings").and_then(|rows| rows.as_array());
        ensure!(rows.is_some_and(|rows| rows.contains(&row)), "{row} is not in {json}");
    }
    shell.has_created_nothing()
}
