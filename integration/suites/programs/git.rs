//! git clones, changes, packs and verifies a repository of a few thousand commits.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::{Lab, Target};
use nexus_harness::random::Random;
use nexus_harness::tool::Tool;

/// Clones, commits, branches, collects garbage and verifies, then verifies again after a remount.
pub fn run(lab: &Lab) -> Check {
    let target = lab.target("git")?;
    let origin = target.outside().join("origin.git");
    let at = |dir: &Path| Git { home: target.outside().to_owned(), dir: dir.to_owned() };
    at(target.outside()).run(&["init", "-q", "--bare", "-b", "main", "origin.git"])?;
    let commits = lab.scale(lab.shorten(1000, 3000), 20_000);
    at(&origin).tool(&["fast-import", "--quiet"]).input(history(lab.seed, commits)).ok()?;

    let clone = target.root().join("clone");
    at(target.root()).run(&["clone", "-q", "--no-local", &origin.to_string_lossy(), "clone"])?;
    let git = at(&clone);
    ensure!(git.run(&["status", "--porcelain"])?.is_empty(), "a fresh clone is not clean");
    ensure!(git.run(&["rev-list", "--count", "HEAD"])?.trim() == commits.to_string(), "commits are missing");
    git.run(&["config", "gc.auto", "0"])?;
    for branch in ["one", "two", "three"] {
        git.run(&["checkout", "-q", "-b", branch])?;
        fs::write(clone.join(branch), branch)?;
        git.run(&["add", "-A"])?;
        git.run(&["commit", "-q", "-m", branch])?;
    }
    git.run(&["checkout", "-q", "HEAD~500"])?;
    ensure!(git.run(&["status", "--porcelain"])?.is_empty(), "not clean after a checkout");
    git.run(&["checkout", "-q", "three"])?;
    git.run(&["worktree", "add", "-q", "../beside", "HEAD~1"])?;
    git.run(&["gc", "-q", "--prune=now"])?;
    git.run(&["fsck", "--full", "--strict"])?;
    check_tree(&git)?;
    check_after_remount(target, |root| {
        let git = Git { home: root.to_owned(), dir: root.join("clone") };
        git.run(&["fsck", "--full", "--strict"])?;
        ensure!(git.run(&["status", "--porcelain"])?.is_empty(), "not clean after a restart");
        check_tree(&git)
    })
}

/// Verifies that the work tree matches the commit byte for byte.
fn check_tree(git: &Git) -> Check {
    git.run(&["update-index", "-q", "--really-refresh"])?;
    git.run(&["diff-index", "--quiet", "HEAD", "--"])?;
    let committed = git.run(&["rev-parse", "HEAD^{tree}"])?;
    ensure!(committed == git.run(&["write-tree"])?, "the index is not the commit's");
    Ok(())
}

fn check_after_remount(mut target: Target, check: impl FnOnce(&Path) -> Check) -> Check {
    target.remount()?;
    check(target.root())?;
    target.finish()
}

/// Runs git in `dir`, without the machine's configuration.
pub struct Git {
    pub home: std::path::PathBuf,
    pub dir: std::path::PathBuf,
}

impl Git {
    fn tool(&self, args: &[&str]) -> Tool {
        Tool::new("git")
            .args(args)
            .within(&self.dir)
            .env("HOME", &self.home)
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_AUTHOR_NAME", "Tester")
            .env("GIT_AUTHOR_EMAIL", "tester@example.org")
            .env("GIT_COMMITTER_NAME", "Tester")
            .env("GIT_COMMITTER_EMAIL", "tester@example.org")
    }

    pub fn run(&self, args: &[&str]) -> Check<String> {
        self.tool(args).ok()
    }
}

/// Generates a random history in the format of `git fast-import`.
fn history(seed: u64, commits: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let mut stream = String::new();
    for commit in 0..commits {
        let text = format!("Commit {commit}\n");
        let when = 1_500_000_000 + commit * 60;
        let _ = write!(
            stream,
            "commit refs/heads/main\ncommitter Tester <tester@example.org> {when} +0000\ndata {}\n{text}",
            text.len()
        );
        for _ in 0..1 + random.below(3) {
            let (dir, file) = (random.below(30), random.below(20));
            let lines = 1 + random.below(60);
            let content: String = (0..lines).map(|_| format!("{:x}\n", random.next_u64())).collect();
            let _ = write!(stream, "M 100644 inline d{dir}/f{file}\ndata {}\n{content}", content.len());
        }
    }
    stream.into_bytes()
}
