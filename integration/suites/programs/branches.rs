//! Parallel attempts on one Rust project: ten branches are edited and built at once, and three are merged.

use std::fs;
use std::path::Path;
use std::thread;

use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

use super::git::Git;

const BRANCHES: usize = 10;
const MERGED: [usize; 3] = [1, 4, 8];

pub fn run(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let mut target = lab.target("branches")?;
    let (home, project) = (target.outside().to_owned(), target.root().join("project"));
    let git = |dir: &Path, args: &[&str]| Git { home: home.clone(), dir: dir.to_owned() }.run(args);
    let origin = home.join("origin");
    write_project(&origin)?;
    git(&origin, &["init", "-q"])?;
    git(&origin, &["add", "-A"])?;
    git(&origin, &["commit", "-q", "-m", "Start"])?;
    git(target.root(), &["clone", "-q", "--no-local", &origin.to_string_lossy(), "project"])?;
    build(&project, &[])?;

    let point = |number: usize| home.join(format!("try{number}"));
    let mount = target.mount().ok_or_else(|| Stop::Skipped("needs a local volume".to_owned()))?;
    for number in 0..BRANCHES {
        mount.add_branch(Some(&project), &format!("try{number}"), &point(number))?;
    }
    ensure!(build(&point(0), &[])?, "the build is not fresh in a branch");
    ensure!(git(&point(0), &["status", "--porcelain"])?.is_empty(), "a new branch is not clean");
    let attempt = |number: usize| {
        let (dir, main) = (point(number), point(number).join("src/main.rs"));
        fs::write(&main, fs::read_to_string(&main)?.replace(&format!("old {number}"), &format!("new {number}")))?;
        fs::write(dir.join(format!("notes{number}")), "tried\n")?;
        ensure!(!build(&dir, &[number])?, "the edit in branch {number} went unnoticed");
        git(&dir, &["commit", "-q", "-a", "-m", "Try"]).map(drop)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..BRANCHES).map(|number| scope.spawn(move || attempt(number))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| Stop::Failed("a thread panicked".to_owned()))?)
    })?;

    ensure!(build(&project, &[])?, "the branches have changed the parent");
    for number in MERGED {
        mount.program().args(["merge", &format!("try{number}")]).within(&project).ok()?;
    }
    // Neither the branches' build output nor their commits have arrived.
    check_output(&project, &[])?;
    ensure!(git(&project, &["rev-list", "--count", "HEAD"])?.trim() == "1", ".git was merged");
    let status = git(&project, &["status", "--porcelain"])?;
    ensure!(status == " M src/main.rs\n?? notes1\n?? notes4\n?? notes8\n", "git status prints {status:?}");
    ensure!(!build(&project, &MERGED)?, "the merges went unnoticed");
    target.finish()
}

/// Writes a program that prints one line for each branch.
fn write_project(dir: &Path) -> Check {
    fs::create_dir_all(dir.join("src"))?;
    fs::write(dir.join(".gitignore"), "/target\nCargo.lock\n")?;
    fs::write(dir.join("Cargo.toml"), "[package]\nname = \"lines\"\nversion = \"0.1.0\"\nedition = \"2021\"\n")?;
    let functions =
        (0..BRANCHES).map(|number| format!("fn line{number}() {{\n    println!(\"old {number}\");\n}}\n\n"));
    let calls: String = (0..BRANCHES).map(|number| format!("    line{number}();\n")).collect();
    Ok(fs::write(dir.join("src/main.rs"), format!("{}fn main() {{\n{calls}}}\n", functions.collect::<String>()))?)
}

/// Builds and runs the program, which must have the `edited` lines. Returns whether the build was fresh.
fn build(dir: &Path, edited: &[usize]) -> Check<bool> {
    let cargo = Tool::new("cargo").args(["build", "-v", "--offline"]).within(dir);
    let built = cargo.env("CARGO_TARGET_DIR", dir.join("target")).run()?;
    built.check().during(format!("building in {}", dir.display()))?;
    check_output(dir, edited).map(|()| built.err.contains("Fresh lines"))
}

fn check_output(dir: &Path, edited: &[usize]) -> Check {
    let line = |number| format!("{} {number}\n", if edited.contains(&number) { "new" } else { "old" });
    let output = Tool::new(dir.join("target/debug/lines")).ok()?;
    ensure!(
        output == (0..BRANCHES).map(line).collect::<String>(),
        "the program in {} prints {output:?}",
        dir.display()
    );
    Ok(())
}
