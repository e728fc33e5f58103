//! Runs pjdfstest (from crates.io): POSIX conformance of names, modes, owners and timestamps, with every feature that
//! Linux and FUSE support.
//!
//! The read-only tests run separately, because other tests leak descriptors that keep the mount busy.

use std::fs;
use std::path::Path;

use nexus_harness::case::{self, Case, Tally};
use nexus_harness::failure::{Check, During, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

/// The users that the tests act as. Every distribution has them.
const USERS: [&str; 2] = ["nobody", "daemon"];

/// The daemon owns the mounts of zones and branches, a read-only volume takes no snapshots, and mount(8) finds no
/// helper for a remote mount that is not in fstab.
fn can_remount(lab: &Lab) -> bool {
    !lab.zone && !lab.branch && !lab.snapshots && !lab.remote
}

/// The writable run and, where it is possible, the read-only run.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let names = ["writable", "read-only"].into_iter().take(if can_remount(lab) { 2 } else { 1 });
    let case = |name: &'static str| Case::new(name, move |lab| run(lab, &[name.to_owned()]).check());
    names.map(|name| case(name).basic().requires(|lab| lab.needs_tool("bin/pjdfstest"))).collect()
}

/// Runs pjdfstest and counts each of its tests.
pub fn run(lab: &Lab, filter: &[String]) -> Tally {
    let mut tally = Tally::default();
    for (name, remount) in [("writable", false), ("read-only", true)] {
        if !filter.is_empty() && !filter.iter().any(|part| part == name) {
            continue;
        }
        if remount && !can_remount(lab) {
            continue;
        }
        match one_run(lab, remount) {
            Ok(part) => {
                println!("{}", part.line(&format!("        {name}")));
                tally.passed += part.passed;
                tally.failed += part.failed;
                tally.skipped += part.skipped;
            }
            Err(stop) => {
                let case = Case::new(name, move |_: &Lab| Err(stop.clone()));
                let part = case::run(lab, &[case], &[]);
                tally.failed += part.failed;
                tally.skipped += part.skipped;
            }
        }
    }
    tally
}

/// A script that overlays /sbin with the mount helper that mount(8) needs, and then runs its remaining arguments. The
/// first two are a work directory and the daemon's binary. It must run in a private mount namespace.
const WITH_HELPER: &str = r#"
over=$1 binary=$(readlink -f "$2")
shift 2
mount -t tmpfs none "$over"
mkdir "$over/up" "$over/work"
sbin=$(readlink -f /sbin)
mount -t overlay none -o "lowerdir=$sbin,upperdir=$over/up,workdir=$over/work" "$sbin"
ln -sf "$binary" /sbin/mount.fuse.nexus
exec "$@"
"#;

fn one_run(lab: &Lab, remount: bool) -> Check<Tally> {
    if remount {
        lab.needs_mount()?;
    }
    // Keep names short: pjdfstest binds sockets, whose paths are limited to 107 bytes.
    let target = lab.target("p")?;
    let outside = Scratch::new(&lab.scratch, "pjdfstest-second")?;
    let second = Tmpfs::new(&outside)?;
    let settings = outside.path().join("pjdfstest.toml");
    fs::write(&settings, configuration(remount)?)?;
    let root = target.root().join("p");
    fs::create_dir(&root)?;

    let program = lab.tools.join("pjdfstest");
    let mut tool = match remount {
        true => Tool::new("unshare").args(["--mount", "--propagation", "private", "sh", "-euc", WITH_HELPER, "sh"]),
        false => Tool::new("env"),
    };
    if remount {
        tool = tool.arg(outside.subdir("over")?).arg(&lab.binary);
    }
    tool = tool.arg(program).timeout_s(900);
    tool = tool.arg("-c").arg(&settings).arg("-p").arg(&root).arg("-s").arg(second.0);
    if remount {
        tool = tool.arg("erofs");
    }
    let ended = tool.run()?;
    let mut output = ended.out.lines().peekable();
    while let Some(line) = output.next() {
        if line.trim_end().ends_with("FAILED") {
            let reason = output.peek().map_or("", |next| next.trim());
            println!("FAILED  {}: {reason}", line.trim_end().trim_end_matches("FAILED").trim());
        } else if line.trim_end().ends_with(" skipped") && (remount || lab.soak) {
            println!("skipped {}", line.trim_end().trim_end_matches("skipped").trim());
        }
    }
    let mut tally = summary(&ended.out).during(format!("exited with {}: {}", ended.code, ended.tail()))?;
    if remount {
        ensure!(tally.skipped == 0, "{} tests of a read-only file system could not run", tally.skipped);
    } else {
        // The tests that need a read-only mount were skipped here, and count in the other run.
        tally.skipped = tally.skipped.saturating_sub(erofs_tests(&ended.out));
    }
    ensure!((ended.code == 0) == (tally.failed == 0), "exited with {}, but {}", ended.code, tally.line("it reported"));
    drop(second);
    target.finish()?;
    Ok(tally)
}

/// Counts the skipped tests with "erofs" in their name.
fn erofs_tests(out: &str) -> usize {
    out.lines().filter(|line| line.contains("erofs") && line.trim_end().ends_with(" skipped")).count()
}

/// Parses the summary line.
fn summary(out: &str) -> Check<Tally> {
    let Some(line) = out.lines().rev().find_map(|line| line.strip_prefix("Summary:")) else {
        fail!("pjdfstest printed no summary");
    };
    let number = |word: &str| -> Check<usize> {
        let words: Vec<&str> = line.split([' ', ',']).filter(|part| !part.is_empty()).collect();
        let found = words.windows(2).find_map(|pair| match pair {
            [number, what] if *what == word => number.parse().ok(),
            _ => None,
        });
        found.ok_or_else(|| Stop::Failed(format!("cannot read its summary: {line}")))
    };
    Ok(Tally { passed: number("passed")?, failed: number("failed")?, skipped: number("skipped")? })
}

fn configuration(remount: bool) -> Check<String> {
    let mut entries = Vec::new();
    for user in USERS {
        let group = Tool::new("id").args(["-gn", user]).ok()?;
        entries.push(format!("[\"{user}\", \"{}\"]", group.trim()));
    }
    Ok(format!(
        "[features]\nposix_fallocate = {{}}\nrename_ctime = {{}}\nstat_st_birthtime = {{}}\nutime_now = {{}}\nutimensat = {{}}\n\
         [settings]\nnaptime = 0.02\nallow_remount = {remount}\n[dummy_auth]\nentries = [{}]\n",
        entries.join(", ")
    ))
}

/// A second file system, for the tests of cross-device operations.
struct Tmpfs<'a>(&'a Path);

impl<'a> Tmpfs<'a> {
    fn new(scratch: &'a Scratch) -> Check<Tmpfs<'a>> {
        Tool::new("mount").args(["-t", "tmpfs", "pjdfstest"]).arg(scratch.path()).ok()?;
        Ok(Tmpfs(scratch.path()))
    }
}

impl Drop for Tmpfs<'_> {
    fn drop(&mut self) {
        if let Err(error) = rustix::mount::unmount(self.0, rustix::mount::UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closing_line_is_read() {
        let out = "x ok\n\nSummary: 2 failed, 14 skipped, 384 passed, 0 expected failures, 400 total\n";
        assert_eq!(summary(out), Ok(Tally { passed: 384, failed: 2, skipped: 14 }));
        assert!(summary("x ok\n").is_err());
    }
}
