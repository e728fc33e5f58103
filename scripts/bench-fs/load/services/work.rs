//! Times the work of an agent under `run`, beside the plain mount, the local file system and two other sandboxes.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nexus_bench::{Context, Failure, Report, Role, Tree, Unit};

use super::{Bench, HIDE};
use crate::scenario::{Outcome, in_turn};
use crate::subject::wait_until_idle;
use crate::worker::group::time_program;

const WORK: &str = include_str!("work.sh");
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
    trap 'cd /; umount "$dir" "$top/lower"; rm -rf --one-file-system "$top"' EXIT
    mount --bind "$dir" "$top/lower"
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
    let written = Tree::plan(bench.options.seed, sizes.tree_files).write(&local.join("tree"));
    written.and_then(|()| sizes.crates.write(&local.join("crates"))).during(|| "writing the project".to_owned())?;
    time_program(bench.interrupt, Command::new("bash").args(["-ec", PREPARE, "bash"]).arg(&local))?;
    for copy in [&viewed, &mounted] {
        time_program(bench.interrupt, Command::new("cp").arg("-a").arg(&local).arg(copy))?;
    }
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let words = |words: &[&str]| Vec::from_iter(words.iter().map(|word| (*word).to_owned()));
    let mut run = words(&[&text(bench.program), "run", "--hide", HIDE, "--write", &text(&viewed)]);
    run.extend(toolchain().iter().flat_map(|dir| ["--read".to_owned(), text(dir)]).chain(["--".to_owned()]));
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
    let overlay = words(&["unshare", "--mount", "bash", "-ec", IN_OVERLAY, "bash", &text(&local)]);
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
            command.arg(sizes.tree_files.to_string()).current_dir("/").stdin(Stdio::null());
            let (_, output) = time_program(bench.interrupt, &mut command).during(|| setting.name.to_owned())?;
            for line in String::from_utf8_lossy(&output.stdout).lines() {
                let step = line.split_once(' ').and_then(|(time, name)| Some((time.parse().ok()?, name)));
                let (micros, name) = step.ok_or_else(|| Failure::new(format!("unexpected output: {line}")))?;
                report.record(&format!("work: {name}"), Unit::Latency, column, Duration::from_micros(micros));
            }
        }
    }
    outcome.tables.push((format!("An agent's work in a project of {} files", sizes.tree_files), report));
    Ok(())
}

/// The directories of cargo and rustup.
fn toolchain() -> Vec<PathBuf> {
    let home = std::env::home_dir().unwrap_or_default();
    let dir = |(variable, default)| std::env::var_os(variable).map_or_else(|| home.join(default), PathBuf::from);
    [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")].into_iter().map(dir).filter(|dir| dir.is_dir()).collect()
}
