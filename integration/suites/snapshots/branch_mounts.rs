//! The mounts of branches: their lifetime, their options, and what they cost.
#![expect(clippy::indexing_slicing, reason = "reading a missing index of a JSON value gives null")]

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::time::Duration;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_mount_point, signal, wait_until_disconnected};
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use super::fixture::{Fixture, column, fails_with, has_content, has_names, mounts_below, write_files};
use crate::mounts::as_ordinary_user;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a branch survives a restart and SIGKILL", survives).proves(Invariant(9)),
        Case::new("make finds its output fresh in a branch", fresh_output),
        Case::new("umount takes idle branches along and refuses if one is busy", with_volume),
        Case::new("mounting a branch warns about what points back at the original", references),
        Case::new("SIGTERM unmounts the branches", terminated),
        Case::new("a branch can be mounted inside its volume", inside),
        Case::new("a branch inherits the volume's mount options", inherits),
        Case::new("the unlinked files of a branch are freed when it is unmounted", unlinked),
        Case::new("100 idle branches fit into the default memory limit", hundred),
        Case::new("an ordinary user snapshots, branches and merges", ordinary_user),
    ]
}

fn survives(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (point, doomed) = (fixture.branch(&fixture.project, "try")?, fixture.branch(&fixture.project, "doomed")?);
    write_files(&point, &[("a", "before the kill\n")])?;
    fixture.mount.kill()?;
    wait_until_disconnected(&point)?;
    fails_with(Errno::NOTCONN, File::create(point.join("new")))?;
    fixture.mount.start()?;
    fixture.ok("branch mount try")?;
    has_content(&point.join("a"), "before the kill\n")?;
    fixture.ok("branch rm doomed")?;
    has_names(&doomed, &[])?;

    write_files(&point, &[("sub/c", "before the restart\n")])?;
    fixture.mount.stop()?;
    ensure!(!is_mount_point(&point)?, "the branch is still mounted");
    fixture.mount.start()?;
    fixture.ok("branch mount try")?;
    has_content(&point.join("sub/c"), "before the restart\n")?;
    has_content(&fixture.project.join("a"), "one\n")?;

    // `umount` of a dead volume clears its dead branches too.
    signal(fixture.mount.pid()?, Signal::KILL)?;
    fixture.mount.take_daemon()?.wait()?;
    fixture.command(["umount"]).arg(&fixture.root).within("/").ok()?;
    ensure!(mounts_below(fixture.scratch.path())?.is_empty(), "a dead mount remains");
    fixture.mount.fsck()
}

fn fresh_output(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    write_files(&fixture.project, &[("Makefile", "out: a sub/b\n\tcat $^ >$@\n")])?;
    Tool::shell("make; ln out linked").within(&fixture.project).ok()?;
    let point = fixture.branch(&fixture.project, "try")?;
    Tool::new("make").arg("--question").within(&point).ok()?;
    let describe = "stat -c '%n %i %h %y %z' a out linked";
    let (original, copy) =
        (Tool::shell(describe).within(&fixture.project).ok()?, Tool::shell(describe).within(&point).ok()?);
    ensure!(original == copy, "{original} became {copy}");
    Tool::shell("echo edited >a; make").within(&point).ok()?;
    has_content(&point.join("linked"), "edited\ntwo\n")?;
    has_content(&fixture.project.join("linked"), "one\ntwo\n")?;
    fixture.finish()
}

fn with_volume(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let points = [fixture.branch(&fixture.project, "idle")?, fixture.branch(&fixture.project, "used")?];
    let [idle, used] = &points;
    // umount(8) of a branch, and the next mount right after it.
    Tool::new("umount").arg(idle).ok()?;
    fixture.ok("branch mount idle")?;
    fixture.add_mount("further", "")?;
    fixture.ok("umount ../further")?;
    for (busy, message) in [(used, "branch used is in use"), (&fixture.project, "is in use")] {
        let _open = File::open(busy.join("a"))?;
        let ended = fixture.command(["umount"]).arg(&fixture.root).within("/").run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{ended:?}");
        points.iter().chain([&fixture.project]).try_for_each(|dir| has_content(&dir.join("a"), "one\n"))?;
    }
    fixture.command(["umount"]).arg(&fixture.root).within("/").ok()?;
    fixture.mount.ended()?;
    ensure!(mounts_below(fixture.scratch.path())?.is_empty(), "a mount remains");

    // After umount(2), a branch that is in use is detached, and works until its files are closed.
    fixture.mount.start()?;
    fixture.ok("branch mount used")?;
    let mut file = File::create(used.join("late"))?;
    rustix::mount::unmount(&fixture.root, UnmountFlags::empty())?;
    wait_until("the branch is detached", TIMEOUT, || Ok(!is_mount_point(used)?))?;
    std::io::Write::write_all(&mut file, b"late\n")?;
    drop(file);
    fixture.mount.ended()?;
    fixture.mount.start()?;
    fixture.ok("branch mount used")?;
    has_content(&used.join("late"), "late\n")?;
    fixture.finish()
}

fn terminated(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fixture.branch(&fixture.project, "outside")?;
    fixture.ok("branch create project inside --at inside")?;
    signal(fixture.mount.pid()?, Signal::TERM)?;
    fixture.mount.ended()?;
    ensure!(mounts_below(fixture.scratch.path())?.is_empty(), "a mount remains");
    fixture.mount.check_log()?;
    fixture.mount.fsck()
}

fn inside(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fixture.ok("branch create project try --at work/try")?;
    write_files(&fixture.root, &[("work/try/a", "in the branch\n")])?;
    fixture.refuses("share work", "unmount it first")?;
    let further = fixture.add_mount("further", "")?;
    fixture.refuses("branch create project other --at ../further/other", "outside that mount")?;
    fails_with(Errno::BUSY, fs::rename(further.join("work"), further.join("moved")))?;
    fixture.ok("umount ../further")?;

    fs::rename(fixture.root.join("work"), fixture.root.join("moved"))?;
    let point = fixture.root.join("moved/try");
    ensure!(
        column(&fixture.json("branch ls")?, "mount_point") == [point.to_string_lossy()],
        "the move is not followed"
    );
    has_content(&point.join("a"), "in the branch\n")?;
    fixture.command(["umount"]).arg(&fixture.root).within("/").ok()?;
    fixture.mount.ended()?;
    fixture.mount.check_log()
}

fn inherits(lab: &Lab) -> Check {
    let fixture = Fixture::with(lab, |mount| mount.with_options("noexec,noatime,uid=1234"))?;
    let point = fixture.branch(&fixture.project, "try")?;
    ensure!(fs::metadata(point.join("a"))?.uid() == 1234, "uid= is not inherited");
    let options = Tool::new("findmnt").args(["-no", "FSTYPE,OPTIONS"]).arg(&point).ok()?;
    let expected = ["fuse.nexus-branch", "noexec", "noatime", "allow_other", "default_permissions"];
    ensure!(expected.iter().all(|word| options.contains(word)), "{options}");
    fixture.finish()
}

fn unlinked(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let point = fixture.branch(&fixture.project, "try")?;
    let live_bytes = || Ok(status::volume(&fixture.mount)?["content"]["live_bytes"].as_u64().unwrap_or(0));
    fs::write(point.join("big"), vec![7; 1 << 20])?;
    let open = File::open(point.join("big"))?;
    fs::remove_file(point.join("big"))?;
    ensure!(live_bytes()? >= 1 << 20, "an open file was freed");
    // Linux sends no FORGET once the connection is aborted.
    rustix::mount::unmount(&point, UnmountFlags::FORCE | UnmountFlags::DETACH)?;
    wait_until("the file is freed", TIMEOUT, || live_bytes().map(|bytes| bytes < 1 << 20))?;
    drop(open);
    fixture.finish()
}

fn hundred(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let names: Vec<String> = (0..100).map(|number| format!("b{number}")).collect();
    for name in &names {
        let point = fixture.branch(&fixture.project, name)?;
        // Large requests, so that the buffers of the mount are in use.
        fs::write(point.join("a"), vec![7; 1 << 20])?;
    }
    let status = status::volume(&fixture.mount)?;
    let (used, limit) = (status["memory_used_bytes"].as_u64(), status["memory_limit_bytes"].as_u64());
    let threads = fs::read_dir(format!("/proc/{}/task", fixture.mount.pid()?))?.count();
    println!("100 branches: {} MiB resident, {threads} threads", used.unwrap_or(0) >> 20);
    ensure!(used.is_some() && used < limit, "{used:?} bytes are in use, and the limit is {limit:?}");
    fixture.command(["branch", "rm"]).args(&names).ok()?;
    fixture.finish()
}

fn ordinary_user(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "user")?;
    as_ordinary_user(lab, &scratch).args(["bash", "-c", include_str!("ordinary_user.sh")]).timeout_s(120).ok().map(drop)
}

fn references(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    let warnings = |line: &str| -> Check<String> {
        let ended = fixture.command(line.split(' ')).run()?;
        ensure!(ended.code == 0, "{line}: {ended:?}");
        Ok(ended.err)
    };
    let project = fixture.project.display();
    symlink("sub/b", fixture.project.join("relative"))?;
    symlink("/usr/bin/env", fixture.project.join("system"))?;
    let said = warnings("branch create project clean --at ../clean")?;
    ensure!(said.is_empty(), "{said}");

    symlink(fixture.project.join("a"), fixture.project.join("absolute"))?;
    write_files(
        &fixture.project,
        &[
            ("env/lib/python3/site-packages/app.pth", &format!("{project}/src\n")),
            ("build/CMakeCache.txt", &format!("CMAKE_HOME_DIRECTORY:INTERNAL={project}\n")),
            ("node_modules/.modules.yaml", &format!("storeDir: {}/.pnpm-store/v3\n", fixture.root.display())),
            (".git/config", &format!("[core]\n\tworktree = {project}\n")),
            ("linked/.git", "gitdir: /srv/main/.git/worktrees/linked\n"),
        ],
    )?;
    // More sources than the search visits.
    for number in 0..2100 {
        File::create(fixture.project.join(format!("sub/{number}.c")))?;
    }
    let created = warnings("branch create project tied --at ../tied")?;
    fixture.ok("umount ../tied")?;
    for said in [created, warnings("branch mount tied")?] {
        for expected in [
            "absolute points at the original",
            "app.pth points at the original",
            "CMakeCache.txt points at the original",
            ".git/config points at the original",
            ".modules.yaml points at the volume outside the branch",
            "linked/.git points at a repository",
            "run --branch",
            "only a part",
        ] {
            ensure!(said.contains(expected), "no {expected:?} in {said}");
        }
    }
    fixture.finish()
}
