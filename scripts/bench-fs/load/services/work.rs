//! Times the work of an agent under `run`, beside the plain mount, the local file system and two other sandboxes.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use nexus_bench::{Context, CrateTree, Failure, Report, Role, Tree, Unit};

use super::{Bench, HIDE};
use crate::scenario::{self, Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

/// The script that runs and times the steps.
pub const WORK: &str = include_str!("work.sh");
const STEPS: [&str; 9] = [
    "git status, warm",
    "grep -r, warm",
    "rg, warm",
    "create",
    "untar",
    "cp -r",
    "npm ci",
    "python -m venv",
    "cargo build",
];
/// Makes a repository of the project `$1`, in which each top directory of the tree is also a package for npm.
const PREPARE: &str = r#"cd "$1"; tar -cf tree.tar tree; mkdir vendor; echo '{}' >package.json
    for dir in tree/*/; do
        name=$(basename "$dir" | tr -dc a-z0-9); echo "{\"name\": \"p$name\", \"version\": \"1.0.0\"}" >"$dir/package.json"
        tar -czf "vendor/$name.tgz" -C tree "$(basename "$dir")"
    done
    ! command -v npm || npm install --offline --no-audit --no-fund --cache .npm ./vendor/*.tgz
    rm -rf node_modules; printf '.npm\nvendor\ntree.tar\nCargo.lock\n' >.gitignore
    find tree -exec touch -h -d @1000000000 {} +
    git init -q; git add .; git -c user.name=bench -c user.email=bench@example.com commit -qm files"#;
/// Runs its arguments after `$1` where that directory is covered by fuse-overlayfs.
const IN_OVERLAY: &str = r#"dir=$1; shift; top=$(mktemp -d -p "$dir/.."); mkdir "$top"/{lower,upper,work}
    trap 'cd /; umount "$dir"; umount --lazy "$top/lower"; rm -rf --one-file-system "$top"' EXIT
    mount --bind "$dir" "$top/lower"; chown --reference "$dir" "$top/upper"
    fuse-overlayfs -o "lowerdir=$top/lower,upperdir=$top/upper,workdir=$top/work" "$dir"; "$@""#;

/// A way to run a command in a project.
struct Setting {
    name: &'static str,
    role: Role,
    project: PathBuf,
    /// The words before the command.
    prefix: Vec<String>,
}

/// Runs the same script in each setting in turn.
pub fn measure(bench: &Bench<'_>, outcome: &mut Outcome) -> Result<(), Failure> {
    let (scratch, volume, sizes) = (bench.scratch()?, bench.volume()?, bench.sizes.workloads);
    // Without services, as most plain mounts are.
    let plain = bench.volume()?;
    let (local, viewed, mounted) = (scratch.path().join("app"), volume.work.join("app"), plain.work.join("app"));
    write_project(bench, &local, sizes.tree_files, sizes.crates)?;
    for copy in [&viewed, &mounted] {
        time_program(bench.interrupt, Command::new("cp").arg("-a").arg(&local).arg(copy))?;
    }
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let words = |words: &[&str]| Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
    let mut run = words(&[&text(bench.program), "run", "--hide", HIDE, "--write", &text(&viewed)]);
    run.extend(toolchain().iter().flat_map(|(_, dir)| ["--read".to_owned(), text(dir)]).chain(["--".to_owned()]));
    let setting = |name, role, project: &Path, prefix| Setting { name, role, project: project.to_owned(), prefix };
    let mut settings = vec![
        setting("ext4", Role::Local, &local, Vec::new()),
        setting("run", Role::Nexus, &viewed, run),
        setting("plain mount", Role::Peer, &mounted, Vec::new()),
    ];
    let bubblewrap = words(&[
        "bwrap",
        "--ro-bind",
        "/",
        "/",
        "--dev",
        "/dev",
        "--tmpfs",
        "/tmp",
        "--bind",
        &text(&local),
        &text(&local),
    ]);
    let overlay = in_overlay(&local);
    for (name, program, prefix) in [("bubblewrap", "bwrap", bubblewrap), ("fuse-overlayfs", "fuse-overlayfs", overlay)]
    {
        match Command::new(program).arg("--version").output() {
            Ok(_) => settings.push(setting(name, Role::Peer, &local, prefix)),
            Err(_) => outcome.facts.push((name.to_owned(), "not installed".to_owned())),
        }
    }
    let mut report = Report::new(settings.iter().map(|setting| bench.column(setting.name, setting.role)).collect());
    for run in 0..bench.runs {
        for (column, setting) in in_turn(&settings, run) {
            wait_until_idle([&volume.subject, &plain.subject]);
            let mut command = Command::new("env");
            command.args(&setting.prefix).args(["bash", "-c", WORK, "bash"]).arg(&setting.project);
            command.arg(sizes.tree_files.to_string()).args(STEPS).current_dir("/").stdin(Stdio::null());
            let (_, output) = time_program(bench.interrupt, &mut command).during(|| setting.name.to_owned())?;
            for (name, time) in parse_steps(&output)? {
                report.record(&format!("work: {name}"), Unit::Latency, column, time);
            }
        }
    }
    outcome.tables.push((format!("An agent's work in a project of {} files", sizes.tree_files), report));
    Ok(())
}

/// Writes a git repository with a tree of `files` files, its archive and npm packages, and a cargo workspace.
pub fn write_project<S>(
    bench: &scenario::Bench<'_, S>,
    dir: &Path,
    files: usize,
    crates: CrateTree,
) -> Result<(), Failure> {
    let written = Tree::plan(bench.options.seed, files).write(&dir.join("tree"));
    written.and_then(|()| crates.write(&dir.join("crates"))).during(|| "writing the project".to_owned())?;
    time_program(bench.interrupt, Command::new("bash").args(["-ec", PREPARE, "bash"]).arg(dir)).map(drop)
}

/// Returns the words before a command that is to see `project` through fuse-overlayfs.
pub fn in_overlay(project: &Path) -> Vec<String> {
    // The PID namespace ends fuse-overlayfs even if the command is killed.
    let unshare = ["unshare", "--pid", "--kill-child", "--mount-proc"];
    unshare
        .into_iter()
        .chain(["bash", "-ec", IN_OVERLAY, "bash", &project.to_string_lossy()])
        .map(str::to_owned)
        .collect()
}

/// Returns the name and the time of each step that [`WORK`] has printed.
pub fn parse_steps(output: &Output) -> Result<Vec<(String, Duration)>, Failure> {
    let parse = |line: &str| {
        let step = line.split_once(' ').and_then(|(time, name)| Some((time.parse().ok()?, name)));
        let (micros, name) = step.ok_or_else(|| Failure::new(format!("unexpected output: {line}")))?;
        Ok((name.to_owned(), Duration::from_micros(micros)))
    };
    String::from_utf8_lossy(&output.stdout).lines().map(parse).collect()
}

/// The directories of cargo and rustup, each with the variable that names it.
pub fn toolchain() -> Vec<(&'static str, PathBuf)> {
    let home = std::env::home_dir().unwrap_or_default();
    let dir = |variable, default| std::env::var_os(variable).map_or_else(|| home.join(default), PathBuf::from);
    let dirs = [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")].map(|(name, default)| (name, dir(name, default)));
    dirs.into_iter().filter(|(_, dir)| dir.is_dir()).collect()
}
