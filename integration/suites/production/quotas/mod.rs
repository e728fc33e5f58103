//! Quotas of directories, branches and runs, on local and remote mounts.

mod zones;

use std::fs;
use std::path::Path;
use std::time::Duration;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::tool::{Tool, wait_until};
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::snapshots::fixture::{Fixture, column, fails_with, has_names};

const PROGRAMS: &str = include_str!("programs.py");
const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;
/// The commands that set the quotas which the program `nested` expects.
const NESTED: [&str; 2] = ["quota set outer --size 1M --inodes 8", "quota set outer/inner --size 256K"];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("quotas nest, refuse growth and show in df", local),
        Case::new("quotas are set, changed, listed and removed", commands),
        Case::new("quotas stay exact when the daemon is killed", killed).proves(Invariant(16)),
        Case::new("quotas limit the growth of a branch, and its merge", branch),
        Case::new("quotas report cached writes at close and fsync", writeback),
        Case::new("quotas limit what a run adds", run),
        Case::new("quotas hold through a remote mount, and only an admin sets them", remote),
        Case::new("quotas count a large tree in steps, and mv copies one", large).long(),
        Case::new("quotas hold on every member of a zone, and move into a new one", zones::strong).heavy(),
        Case::new("quotas lose no acknowledged write in a fast zone", zones::fast).heavy(),
        Case::new("quotas do not refuse offline work", zones::offline).heavy(),
    ]
}

/// Runs a function of `programs.py` in a directory.
fn program(dir: &Path, line: &str) -> Check<String> {
    Tool::python(PROGRAMS).args(line.split(' ')).within(dir).ok()
}

#[track_caller]
fn has_column(list: &Value, key: &str, expected: &[&str]) -> Check {
    ensure!(column(list, key) == expected, "{}: {key} is not {expected:?} in {list}", std::panic::Location::caller());
    Ok(())
}

fn local(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fs::create_dir_all(fixture.root.join("outer/inner"))?;
    NESTED.iter().try_for_each(|line| fixture.ok(line).map(drop))?;
    program(&fixture.root.join("outer"), "unnamed")?;
    program(&fixture.root, "nested")?;
    fixture.finish()
}

fn commands(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let set = fixture.json("quota set project --size 5 --inodes 1e3")?;
    let expected = json!({
        "directory": fixture.project, "branch": null, "counting": false,
        "used_bytes": 8, "limit_bytes": 5, "used_inodes": 3, "limit_inodes": 1000
    });
    ensure!(set == expected, "{set}");
    fails_with(Errno::DQUOT, fs::write(fixture.project.join("new"), "x"))?;
    fs::remove_file(fixture.project.join("a"))?;
    fixture.ok("quota set project --size none")?;
    fixture.ok("quota set project/sub --size 1G")?;
    fs::create_dir(fixture.root.join("other"))?;
    fixture.ok("quota set other --inodes 1")?;
    has_column(&fixture.json("quota ls project/sub")?, "limit_inodes", &["1000", "null"])?;
    has_column(&fixture.json("quota ls project")?, "limit_bytes", &["null", "1073741824"])?;

    fs::rename(fixture.project.join("sub"), fixture.root.join("new\x1b[2J"))?;
    fs::remove_dir(fixture.root.join("other"))?;
    fixture.ok("quota rm project")?;
    let table = fixture.ok("quota ls")?;
    ensure!(table.lines().count() == 2 && table.contains("/new") && !table.contains('\x1b'), "{table}");

    fixture.ok("snapshot create project old")?;
    fixture.refuses("quota rm project", "no quota of its own")?;
    fixture.refuses("quota set project/new --size 1G", "not a directory")?;
    fixture.refuses("quota set project/.snapshots/old --size 1G", "part of a snapshot")?;
    for line in ["quota set project", "quota set project --size 0", "quota set project --inodes many"] {
        ensure!(fixture.command(line.split(' ')).run()?.code == 2, "{line} was accepted");
    }
    fixture.finish()
}

fn killed(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let root = fixture.root.clone();
    fs::create_dir_all(root.join("outer/inner"))?;
    fixture.ok("quota set outer --size 600K --inodes 40")?;
    fixture.ok("quota set outer/inner --size 200K --inodes 20")?;
    for seed in 0..3 {
        std::thread::scope(|scope| {
            scope.spawn(|| program(&root, &format!("churn {seed}")));
            let started = wait_until("the first changes", TIMEOUT, || Ok(root.join(format!("started{seed}")).exists()));
            fixture.mount.kill().and(started)
        })?;
        fixture.mount.start()?;
        program(&root, "exact outer outer/inner")?;
    }
    fixture.finish()
}

fn branch(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fs::write(fixture.project.join("old"), vec![1; 2 * MIB])?;
    fixture.ok("quota set project --size 2.5M")?;
    fixture.ok("branch create project try --quota 1M")?;
    fixture.mount.kill()?;
    fixture.mount.start()?;
    let point = fixture.outside("try");
    fixture.command(["branch", "mount", "try"]).arg(&point).ok()?;
    program(&point, "unnamed")?;
    fs::write(point.join("sub/new"), vec![2; MIB])?;
    fails_with(Errno::DQUOT, fs::write(point.join("empty"), "x"))?;
    has_column(&fixture.json("quota ls")?, "used_bytes", &["2097160", "1048576"])?;
    fixture.refuses(&format!("quota set {}/sub --size 1M", point.display()), "give its mount point")?;

    fixture.refuses("merge try", "quota")?;
    has_names(&fixture.project, &["a", "old", "sub"])?;
    fs::remove_file(point.join("old"))?;
    fixture.ok("merge try")?;
    has_column(&fixture.json("quota ls")?, "used_bytes", &["1048584", "0"])?;
    fixture.finish()
}

fn writeback(lab: &Lab) -> Check {
    let fixture = Fixture::with(lab, |mount| mount.with_options("writeback"))?;
    fixture.ok("quota set project --size 1M")?;
    for flag in ["conv=fsync", "conv=notrunc"] {
        let dd = Tool::new("dd").args(["if=/dev/zero", "of=big", "bs=64K", "count=32", flag]);
        let ended = dd.within(&fixture.project).run()?;
        ensure!(ended.code == 1, "{flag}: {ended:?}");
        fs::remove_file(fixture.project.join("big"))?;
    }
    has_column(&fixture.json("quota ls")?, "used_bytes", &["8"])?;
    fixture.finish()
}

fn run(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    fs::write(fixture.project.join("old"), vec![1; 2 * MIB])?;
    for flags in [&["--branch", "try"][..], &[]] {
        let run = fixture.command(["run", "--write", ".", "--quota", "1M"]).args(flags).within(&fixture.project);
        run.args(["--", "python3", "-c", PROGRAMS, "run"]).ok()?;
    }
    fs::write(fixture.project.join("own"), vec![1; 2 * MIB])?;
    fixture.finish()
}

fn remote(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let admin = server.admin("alice")?;
    let client = server.client(&admin)?;
    fs::create_dir_all(client.point().join("outer/inner"))?;
    for line in NESTED {
        server.remote_command(&admin, line.replace("outer", "/outer").split(' ')).ok()?;
    }
    program(client.point(), "nested")?;

    server.ok("user add bob --level operator")?;
    server.grant("bob", "owner", "outer/inner")?;
    let bob = server.token("bob")?;
    let listed = server.remote_command(&bob, ["quota", "ls", "--json"]).ok()?;
    has_column(&nexus_harness::status::parse(&listed)?, "directory", &["/outer/inner"])?;
    let ended = server.remote_command(&bob, ["quota", "rm", "/outer/inner"]).run()?;
    ensure!(ended.err.contains("permission denied"), "{ended:?}");
    server.finish([client])
}

fn large(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    program(&fixture.project.join("sub"), "populate 50000")?;
    fixture.ok("quota set project --inodes 60000")?;
    has_column(&fixture.json("quota ls")?, "used_inodes", &["50003"])?;
    fails_with(Errno::XDEV, fs::rename(fixture.project.join("sub"), fixture.root.join("sub")))?;
    Tool::shell("mv project/sub project/renamed; mv project/renamed sub").within(&fixture.root).ok()?;
    has_column(&fixture.json("quota ls")?, "used_inodes", &["1"])?;
    fixture.finish()
}
