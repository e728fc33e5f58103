//! The library without its default features, as a dependency of a crate outside the workspace.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use serde_json::Value;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A step of the program.
struct Step {
    name: &'static str,
    limit_kib: u64,
    /// The value of `MALLOC_ARENA_MAX`, in which 0 is glibc's default.
    arenas: &'static str,
}

/// The last step is one of the exceptions that the guide lists. With an arena for each thread, its peak depends on how
/// the threads are scheduled.
const STEPS: [Step; 3] = [
    Step { name: "fill", limit_kib: 16 << 10, arenas: "0" },
    Step { name: "crash", limit_kib: 16 << 10, arenas: "0" },
    Step { name: "empty", limit_kib: 24 << 10, arenas: "1" },
];

pub fn cases() -> Vec<Case> {
    let is_checkout = |_: &Lab| match Path::new(REPOSITORY).join(".git").exists() {
        true => Ok(()),
        false => Err(Stop::Skipped("needs a git checkout".to_owned())),
    };
    vec![Case::new("library: a minimal build from git runs in 16 MiB", run).slow().long().requires(is_checkout)]
}

/// Builds against the last commit, not the working tree.
fn run(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "minimal")?;
    let (package, home) = (scratch.subdir("package")?, cargo_home(&scratch)?);
    let cargo = || Tool::new("cargo").within(&package).env("CARGO_HOME", &home).env("CARGO_TARGET_DIR", "target");
    let url = format!("file://{}", Path::new(REPOSITORY).canonicalize()?.display());
    fs::write(package.join("main.rs"), include_str!("minimal_program.rs"))?;

    // Offline, cargo clones nothing. A package that the repository lacks stops it before it asks the registry.
    fs::write(package.join("Cargo.toml"), manifest("absent", &url))?;
    let cloned = cargo().arg("fetch").run()?;
    ensure!(cloned.err.contains("no matching package"), "cannot clone: {}", cloned.tail());

    fs::write(package.join("Cargo.toml"), manifest("nexus", &url))?;
    fs::copy(Path::new(REPOSITORY).join("Cargo.lock"), package.join("Cargo.lock"))?;
    // Only `-vv` shows the warnings of dependencies.
    let messages = cargo().args(["build", "--offline", "-vv", "--message-format", "json"]).timeout_s(3600).ok()?;
    let warnings: Vec<_> = messages.lines().filter_map(own_warning).collect();
    ensure!(warnings.is_empty(), "{}", warnings.concat());

    let data = scratch.path().join("data");
    for Step { name: step, limit_kib, arenas } in STEPS {
        let program = Tool::new(package.join("target/debug/minimal")).env("MALLOC_ARENA_MAX", arenas);
        let output = program.arg(&data).arg(step).timeout_s(1800).ok()?;
        println!("{step}: peak of {} KiB", output.trim());
        ensure!(output.trim().parse().is_ok_and(|kib: u64| kib <= limit_kib), "{step} used {} KiB", output.trim());
    }
    lab.mount_on(&data, &scratch)?.fsck()
}

/// A home that has the user's registry, but takes the clone.
fn cargo_home(scratch: &Scratch) -> Check<PathBuf> {
    let own = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let own = own.unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".cargo"));
    let home = scratch.subdir("home")?;
    for name in ["registry", "config.toml"].into_iter().filter(|name| own.join(name).exists()) {
        symlink(own.join(name), home.join(name))?;
    }
    Ok(home)
}

fn manifest(dependency: &str, url: &str) -> String {
    format!(
        r#"
        package = {{ name = "minimal", edition = "2024" }}
        bin = [{{ name = "minimal", path = "main.rs" }}]
        dependencies.{dependency} = {{ git = "{url}", default-features = false }}
        profile.dev = {{ opt-level = "s", codegen-units = 1, debug = false, debug-assertions = false, incremental = false }}
        workspace = {{}}
        "#
    )
}

/// The text of a message of cargo, if it is the compiler's about a crate that is not from the registry.
fn own_warning(line: &str) -> Option<String> {
    let message: Value = serde_json::from_str(line).ok()?;
    let is_own = !message.get("package_id")?.as_str()?.starts_with("registry+");
    message.pointer("/message/rendered").filter(|_| is_own)?.as_str().map(str::to_owned)
}
