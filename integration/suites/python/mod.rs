//! The Python package. Each case installs its wheel in a new virtual environment, and runs a part of `python/tests`.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, Stop};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use crate::LAST_RELEASE;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/python/run");
/// The plugins of the agent frameworks take seconds to import.
const NO_PLUGINS: &str = "--disable-plugin-autoload";
const WORKSPACES: &str = "sandbox/test_workspaces.py";
/// Leaves out the tests of the long cases.
const NOT_LONG: &str = "not from_a_git_url and not ((TestCopy or TestGet or TestPut) and remote)";
/// The tests of fsspec's own suite that copy trees. Without `--full`, they run only on an embedded volume.
const REMOTE_COPIES: &str = "(TestCopy or TestGet or TestPut) and remote";
/// Leaves out the slowest tests of the release, those that use private modules or replace a method, and its check of the
/// recorded API.
const NOT_REPEATED: &str = "not (glob_edge_cases or thirty or after_its_lease or every_rule_is_a_flag_of_run \
    or test_notes or covers_bash or test_released_api)";

/// The cases of this suite. Together they run every test.
pub fn cases() -> Vec<Case> {
    let case = |name: &str, timeout_s, arguments: &'static [&str]| {
        Case::new(name, move |lab| run(lab, arguments, timeout_s))
            .requires(|lab| lab.needs_tool("python/installed"))
            .requires(needs_module)
    };
    vec![
        case("files, fsspec and installers", 900, &["--ignore=sandbox", "-k", NOT_LONG, NO_PLUGINS]),
        case("fsspec's copies on a server", 900, &["files", "-k", REMOTE_COPIES, NO_PLUGINS]).long(),
        case(
            "sandboxes and agent frameworks",
            900,
            &["sandbox", "-k", "not (thirty or after_its_lease or (claude and server))"],
        ),
        case("Claude Code on the files of a server", 900, &["sandbox/test_adapter_claude.py", "-k", "server"]).long(),
        case("thirty workspaces at once, and a killed one", 900, &[WORKSPACES, "-k", "thirty or after_its_lease"])
            .long(),
        case(
            "the oldest supported libraries",
            900,
            &["versions/oldest.txt", "files/test_fsspec.py", "-k", NOT_LONG, NO_PLUGINS],
        )
        .long(),
        case("the newest supported libraries", 900, &["versions/newest.txt", "sandbox/test_adapter_deepagents.py"])
            .long(),
        Case::new("the tests of the last release", |lab| {
            run(lab, &[&format!("released/{LAST_RELEASE}"), "files", "sandbox", "-k", NOT_REPEATED], 1800)
        })
        .requires(|lab| lab.needs_tool("python/installed"))
        .requires(needs_module)
        .requires(|_| needs_commit(LAST_RELEASE))
        .long(),
        case("cargo and pip compile it from a git URL", 7200, &["packaging", "-k", "from_a_git_url", NO_PLUGINS])
            .slow()
            .long(),
    ]
}

fn needs_module(lab: &Lab) -> Check {
    match lab.binary.with_file_name("libnexusfs.so").exists() {
        true => Ok(()),
        false => Err(Stop::Skipped("needs cargo build --workspace".to_owned())),
    }
}

fn needs_commit(commit: &str) -> Check {
    let found = Tool::new("git").args(["-C", env!("CARGO_MANIFEST_DIR"), "cat-file", "-e", commit]).run()?;
    found.check().map_err(|_| Stop::Skipped(format!("needs commit {commit}")))
}

fn run(lab: &Lab, arguments: &[&str], timeout_s: u64) -> Check {
    let scratch = Scratch::new(&lab.scratch, "py")?;
    let ended = Tool::new(SCRIPT).arg(&lab.binary).arg(scratch.path()).args(arguments).timeout_s(timeout_s).run()?;
    println!("{}{}", ended.err, ended.out);
    ended.check()
}
