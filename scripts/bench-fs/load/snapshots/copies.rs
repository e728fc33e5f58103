//! Times other ways to get a copy of a tree: `cp -a`, `git worktree add`, `juicefs clone` and a btrfs snapshot.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure, Unit};

use super::Bench;
use super::tree::Tree;
use crate::scenario::volume::MountPoint;
use crate::subject::{lineup, peers, wait_until_idle};
use crate::worker::group::time_program;
use crate::workloads::programs::program;
use crate::workloads::{Cache, Record};

/// The size of the sparse file that holds btrfs.
const IMAGE_BYTES: u64 = 4 << 30;

type Method = fn(&Bench<'_>, Tree, &mut Record<'_>) -> Result<(), Failure>;

/// Times each way on `tree`. For one that is unavailable or fails, adds the reason to `facts`.
pub fn measure(
    bench: &Bench<'_>,
    tree: Tree,
    record: &mut Record<'_>,
    facts: &mut Vec<(String, String)>,
) -> Result<(), Failure> {
    let mut methods: Vec<(&str, Method)> = vec![("cp and git", cp_and_git)];
    if bench.options.peers {
        methods.extend([("juicefs clone", juicefs as Method), ("btrfs subvolume snapshot", btrfs)]);
        facts.extend(
            [peers::JUICEFS, peers::BTRFS].iter().filter_map(|peer| Some((peer.name.to_owned(), peer.version()?))),
        );
    }
    for (name, method) in methods {
        if let Err(failure) = method(bench, tree, record) {
            bench.interrupt.check()?;
            eprintln!("{name}: {failure}");
            facts.push((format!("not measured: {name}"), failure.to_string()));
        }
    }
    Ok(())
}

/// Times a command that must create a copy of `tree` in `copy`.
fn time_copy(bench: &Bench<'_>, tree: Tree, command: &mut Command, copy: &Path) -> Result<Duration, Failure> {
    Cache::AsIs.prepare()?;
    let (time, _) = time_program(bench.interrupt, command.arg(copy))?;
    tree.verify(copy)?;
    Ok(time)
}

fn cp_and_git(bench: &Bench<'_>, tree: Tree, record: &mut Record<'_>) -> Result<(), Failure> {
    let (directory, local) = (bench.scratch()?, bench.options.local_name());
    let source = directory.path().join("source");
    tree.populate(&source, bench.interrupt)?;
    for run in 0..bench.runs {
        let copy = directory.path().join(format!("copy-{run}"));
        let time = time_copy(bench, tree, program("cp").arg("-a").arg(&source), &copy)?;
        record(&format!("cp -a on {local}"), Unit::Seconds, time);
    }

    let git = |arguments: &[&str]| {
        let mut command = program("git");
        for setting in ["user.name=Bench", "user.email=bench@example.org", "maintenance.auto=false"] {
            command.args(["-c", setting]);
        }
        command.args(arguments).current_dir(&source);
        command
    };
    for arguments in [&["init", "--quiet"][..], &["add", "."], &["commit", "--quiet", "--message", "Add the tree"]] {
        time_program(bench.interrupt, &mut git(arguments))?;
    }
    for run in 0..bench.runs {
        let worktree = directory.path().join(format!("worktree-{run}"));
        let time = time_copy(bench, tree, &mut git(&["worktree", "add", "--quiet"]), &worktree)?;
        record(&format!("git worktree add on {local}"), Unit::Seconds, time);
    }
    Ok(())
}

fn juicefs(bench: &Bench<'_>, tree: Tree, record: &mut Record<'_>) -> Result<(), Failure> {
    let directory = bench.scratch()?;
    let mount = lineup::juicefs(directory.path(), bench.interrupt)?;
    let source = mount.root.join("source");
    tree.populate(&source, bench.interrupt)?;
    wait_until_idle([&mount]);
    let mut clone = peers::command("juicefs");
    clone.args(["clone", "--preserve"]).arg(&source);
    record("juicefs clone (one run)", Unit::Seconds, time_copy(bench, tree, &mut clone, &mount.root.join("copy"))?);
    Ok(())
}

fn btrfs(bench: &Bench<'_>, tree: Tree, record: &mut Record<'_>) -> Result<(), Failure> {
    peers::BTRFS.check()?;
    let directory = bench.scratch()?;
    let (image, mount) = (directory.path().join("image"), MountPoint(directory.path().join("mount")));
    File::create(&image)
        .and_then(|file| file.set_len(IMAGE_BYTES))
        .during(|| format!("creating {}", image.display()))?;
    fs::create_dir(&mount.0).during(|| format!("creating {}", mount.0.display()))?;
    time_program(bench.interrupt, peers::command("mkfs.btrfs").arg("--quiet").arg(&image))?;
    // Linux frees the loop device at the unmount.
    time_program(bench.interrupt, Command::new("mount").args(["-t", "btrfs", "-o", "loop"]).arg(&image).arg(&mount.0))?;
    let source = mount.0.join("source");
    time_program(bench.interrupt, peers::command("btrfs").args(["subvolume", "create"]).arg(&source))?;
    tree.populate(&source, bench.interrupt)?;
    for run in 0..bench.runs {
        let mut snapshot = peers::command("btrfs");
        snapshot.args(["subvolume", "snapshot"]).arg(&source);
        let time = time_copy(bench, tree, &mut snapshot, &mount.0.join(format!("copy-{run}")))?;
        record("btrfs subvolume snapshot, on a loop device", Unit::Latency, time);
    }
    Ok(())
}
