//! `nexus-fuse run` on real mounts. Each case is a function of one of the shell scripts here.

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, Stop};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;

/// The functions of `cases.sh`, with spaces for underscores. Each runs as root and as an ordinary user.
const CASES: &[&str] = &[
    "an agent is let loose and only its work is undone",
    "work on a branch is reviewed and merged",
    "the commits of three agents end in one history",
    "the view replaces the volume",
    "the volume may be beneath a private directory",
    "the machine is read only",
    "tmp run and dev are private",
    "the home directory is hidden except for toolchains",
    "paths outside the volume are shown on request",
    "the data directory and other mounts are out of reach",
    "other processes are out of reach",
    "the command has no privileges",
    "the environment is scrubbed",
    "no descriptor is inherited",
    "landlock covers what mounts do not",
    "missing kernel features are reported",
    "the exit status passes through",
    "signals pass through",
    "the terminal passes through but takes no typing",
    "nothing is left after a kill",
    "a run keeps no other volume mounted",
    "the working directory is kept if it is shown",
    "a profile holds the rules",
    "bad arguments are refused",
    "a machine that cannot confine is refused",
    "name resolution survives a private run directory",
    "git and python work",
];
/// Those of [`CASES`] that do not depend on how the command is confined. Root runs them only with `--full`.
const SAME_FOR_ROOT: &[&str] = &[
    "work on a branch is reviewed and merged",
    "the commits of three agents end in one history",
    "the environment is scrubbed",
    "the exit status passes through",
    "the working directory is kept if it is shown",
    "a profile holds the rules",
    "bad arguments are refused",
    "git and python work",
];
/// Those of `rules.sh`, which run only as an ordinary user.
const RULE_CASES: &[&str] = &[
    "paths outside the volume are warned of",
    "rules that cannot apply are warned of wherever they are given",
    "a hidden file stays hidden in copies links and renamed directories",
    "git commits under protect git",
    "protect git leaves nothing for the owners git to run",
];
/// Those of `tracked.sh` and `saved_versions.sh`, which run as an ordinary user.
const TRACKED_CASES: &[&str] = &[
    STORY,
    "tracked branches are resumed and merged",
    "tracked rules guards and limits hold",
    "tracked rules follow renames below a branch",
    "tracked rules cover hard links",
    "tracked rules find nested directories",
    "tracked presets bring tools and keep settings safe",
    "tracked sandboxes outlive their commands",
    "tracked runs nest and serve mcp",
    "tracked runs are explained without a write",
    "tracked runs start from a rust program",
    "tracked directories follow the model",
    "tracked undo works whatever the modes",
    "tracked undo cuts no file on a full disk",
    "tracked build output makes room first and expiry is reported",
    "tracked new files let no earlier run expire",
    "tracked undo of several projects names them and is taken back at once",
    "tracked renames move back whole and leave no links",
    "tracked merges lose no staged excluded or undone work",
    "tracked runs and branches with unreadable records are listed and not passed over",
    "tracked records are damaged in turn",
    "records are damaged in turn in a volume with a zone",
    "presets and numbered runs work in a volume",
];
/// Those of `presets/worktrees.sh`, which run as an ordinary user.
const WORKTREE_CASES: &[&str] = &[
    "tracked worktrees are logged guarded and undone",
    "tracked repositories are linked in any layout",
    "ignored files that the owner may run are named",
];
/// Those of `presets/tools.sh`, which run as an ordinary user.
const TOOL_CASES: &[&str] = &[
    "tracked toolchains are copy on write",
    "pnpm gets the owners store path without a project",
    "tracked settings arrive without credentials",
    "tracked secrets are hidden at their second paths",
    "tracked failures name what was withheld",
];
/// Those of `presets/host.sh`, each with the user who starts it.
const HOST_CASES: &[(&str, u32)] = &[
    ("tracked files of a group keep their owners and permissions", ROOT),
    ("files of a group keep their owners and permissions in a volume", ROOT),
    ("tracked runs know the names of a directory service", ROOT),
    ("tracked runs come before the mount of another user", ROOT),
    ("tracked runs get no later mount of the host", ROOT),
    ("tracked runs get an apparmor profile and container options from doctor", ROOT),
    ("tracked runs outlive the session that started their daemon", NOBODY),
    ("tracked watchers see the editors changes and no hidden name", NOBODY),
    ("watchers see the changes through another mount", NOBODY),
];
/// Those of `presets/file_systems.sh`, each with the user who starts it.
const FILE_SYSTEM_CASES: &[(&str, u32)] = &[
    ("tracked work in the image of a container is undone", ROOT),
    ("tracked work on btrfs with compression is undone", ROOT),
    ("tracked work on xfs is undone", ROOT),
    ("tracked a home on a network causes no error", ROOT),
    ("tracked rules are refused where case is ignored", ROOT),
    ("tracked files of subvolumes have numbers of their own", ROOT),
    ("tracked work is undone after a remount", ROOT),
    ("tracked granted files follow their names", ROOT),
    ("tracked granted files follow their names", NOBODY),
    ("tracked a change goes to the hard link that it names", NOBODY),
    ("tracked dotenv files are masked", NOBODY),
    ("tracked unusual repositories are guarded or warned of", NOBODY),
];
const LOST_REFS: &str = "lost refs are named and brought back";
/// The cases that also run with repositories in that format, in a volume and in a tracked directory.
const REFTABLE_CASES: &[&str] = &[
    LOST_REFS,
    "generated files block no undo",
    "a pull goes with its commits",
    "a merge or rebase keeps the colleagues lines",
    "a switch stays once the owner has built on it",
    "a reset over the owners edits is written",
    "a rewind names later runs and pushed commits",
    "destroyed work is named with the way back",
    "an open run keeps git from reverting a held pull",
    "a redo moves no git branch away from its files",
    "a worktree is a project and stays whole once used",
    "steps are undone across renames commits and held changes",
];
/// Those of `costs.sh`. Only root may trace the daemon everywhere.
const COST_CASES: &[(&str, u32)] = &[
    ("tracked work needs few requests", NOBODY),
    ("tracked names that were absent appear", NOBODY),
    ("tracked listings stay cached after own changes", NOBODY),
    ("tracked directories are opened without a request", NOBODY),
    ("tracked listings lose no entry while others come and go", NOBODY),
    ("tracked runs sync their own files and no others", ROOT),
    ("tracked indexes of any size are read once", ROOT),
    ("tracked locks on new files end at close", NOBODY),
    ("tracked reads can be left out of the log", NOBODY),
    ("tracked events are logged once across a crash", NOBODY),
    ("tracked new files need few system calls", ROOT),
    ("tracked files that are created in parallel are undone", NOBODY),
];
/// Those of `plain_builds.sh`, each with the user who starts it.
const PLAIN_BUILD_CASES: &[(&str, u32)] = &[
    ("tracked plain builds follow their names", NOBODY),
    ("tracked plain builds follow their names", ROOT),
    ("tracked plain builds expose nothing", NOBODY),
    ("tracked plain builds expose nothing", ROOT),
    ("tracked plain builds yield to rules", NOBODY),
    ("tracked plain builds are suggested once and saved", NOBODY),
    ("tracked plain builds need few requests and nest", NOBODY),
    ("tracked cargo works with plain builds", ROOT),
    ("plain builds are off in a volume", NOBODY),
];
/// Those of `presets/prompts.sh` and `advice.sh`, which run as an ordinary user, in a volume and in a tracked directory.
const PROMPT_CASES: &[&str] = &[
    "a command adds checkpoints and nothing else",
    "a hook begins steps and tells what was undone or denied",
    "a resumed conversation is told of undos",
    "an agent cannot act through its editor",
    "advice arrives at prompts and at the exit",
    "advice grants no more than was denied",
    "lost branches and stashes are named",
    "the flag for a subfolder or second folder is named and saved",
    "another repository gets another home",
    "mcp tokens are reported or get stand ins",
];
/// Those of `presets/home.sh`, which run as an ordinary user.
const HOME_CASES: &[&str] = &[
    "tracked logins are renewed in all open runs",
    "tracked agents get their own history answers and hooks",
    "tracked writes to home last and are named",
    "tracked downloads are trimmed and conversations stay",
];
/// Those of `presets/held.sh`, which run as an ordinary user, in a volume and in a tracked directory.
const HELD_CASES: &[&str] = &[
    "held changes leave nothing for the owners git to run",
    "held changes are shown accepted and undone",
    "hook managers are held and bare repositories filtered",
    "an open run and its owner share checkouts and settings",
    "held files behave like any other",
    "held changes pass to later runs unless they run commands",
    "held changes follow checkpoints and survive a crash",
    "held changes yield to what others do meanwhile",
    "only what cannot run anything is applied unasked",
    "secrets have substitutes and are never replaced",
    "explicit flags refuse and single files are lifted",
];
/// The cases of tracked directories that run with `--server` too, as [`HELD_CASES`] do.
const ALSO_REMOTE: &[&str] =
    &["logins are renewed in all open runs", "toolchains are copy on write", "settings arrive without credentials"];
/// Those of [`HELD_CASES`] that run in a volume and with `--server` without `--full` too.
const HELD_IN_A_VOLUME: &[&str] = &[
    "held changes leave nothing for the owners git to run",
    "held changes are shown accepted and undone",
    "held changes follow checkpoints and survive a crash",
];
/// Those of `steps.sh`, `rewind.sh` and `origins.sh`, which run as [`HELD_CASES`] do.
const STEP_CASES: &[&str] = &[
    "a step is shown and undone alone",
    "steps are undone across renames commits and held changes",
    "pauses begin steps and leave the numbers of checkpoints",
    "hunks are chosen and diffs suit a terminal",
    "a step is not undone twice",
    "steps apply to accepted files",
    "make after an undo equals a clean build",
    "a worktree is a project and stays whole once used",
    "a committed held file is not reverted",
    "a step follows a file that was renamed and replaced",
    "a step is forced by the path that its conflict names",
    "declined hunks outlast a rename",
    "only what was shown and chosen is undone",
    "a tool compares a branch",
    "an open run outlasts its keep time",
    "a change that is only staged is unmerged",
    "a branch keeps showing what was accepted",
    "steps outlast a restart and a crash",
    RANDOM_STEPS,
    "rewind and redo keep the owners edits or change nothing",
    "a redo keeps the timeline",
    "a redo moves no git branch away from its files",
    "a later build blocks no rewind",
    "replaced directories are rewound",
    "rewind and redo cover held and accepted files",
    "commands find their run or say why not",
    RANDOM_REWINDS,
    "generated files block no undo",
    "an ignored secret or database still blocks a rewind",
    "a pull goes with its commits",
    "a merge or rebase keeps the colleagues lines",
    "a merge with a conflict keeps the colleagues work",
    "a switch stays once the owner has built on it",
    "a switch there and back hides no written change",
    "an edit of a pulled line keeps the pull",
    "a reset over the owners edits is written",
    "a rewind names later runs and pushed commits",
    "destroyed work is named with the way back",
    "destroyed work is followed through renames",
    "a file that was renamed over destroyed work moves back",
    "an undo takes no checked out file for staged work",
    "a redo takes no refreshed index for staged work",
    "the summary names deleted tags and ignored files",
    "an open run keeps git from reverting a held pull",
    "a held pull stays held while its commits stay",
    "a checkout that is applied at the end leaves no flag",
    "a denied read is not advised to be lifted",
];
/// Those of [`STEP_CASES`] and [`PROMPT_CASES`] that run in a volume without `--full` too.
const STEPS_IN_A_VOLUME: &[&str] = &[
    "a step is shown and undone alone",
    "steps are undone across renames commits and held changes",
    "steps outlast a restart and a crash",
    "rewind and redo keep the owners edits or change nothing",
    "a command adds checkpoints and nothing else",
    "advice grants no more than was denied",
    "generated files block no undo",
    "a pull goes with its commits",
    "an edit of a pulled line keeps the pull",
    "a rewind names later runs and pushed commits",
    "destroyed work is named with the way back",
    "destroyed work is followed through renames",
    "a file that was renamed over destroyed work moves back",
    "an undo takes no checked out file for staged work",
    "a redo takes no refreshed index for staged work",
    "the summary names deleted tags and ignored files",
    "an open run keeps git from reverting a held pull",
];
/// Those of `steps.sh`, `origins.sh` and `presets/prompts.sh` that need only one kind of directory.
const SINGLE_STEP_CASES: &[&str] = &[
    "tracked steps are undone and brought back repeatedly",
    "tracked a step is one prompt and overlap is reported",
    "tracked a log does not prevent steps",
    "tracked work that is wiped within a prompt is kept",
    "tracked steps leave room for changes and earlier runs",
    "tracked an agent that runs no hook is reported",
    "tracked exec filters what an agent asks of its editor",
    "a step without its last snapshot takes no later change",
    "a run without its snapshot is not reported as empty or undone",
    "an undo lists what one zone or run has not saved",
    "steps work in a strong zone",
];
const LONG_STEP_CASES: &[&str] = &[
    "steps work in a fast zone",
    "steps work in an eventual zone",
    "steps do not cause a full disk",
    "an open run outlasts its keep time in a zone",
];
const RANDOM_STEPS: &str = "random steps equal their copies";
const RANDOM_REWINDS: &str = "random rewinds and redos equal their copies";
const STORY: &str = "tracked changes are live shown and undone";
/// Those of `network.sh` and `limits.sh`, which run as an ordinary user in the namespaces of `internet.sh`.
const NETWORK_CASES: &[&str] = &[
    DENIALS,
    "everyday tools reach allowed hosts without proxy variables",
    "only the named ports and sockets of the machine are shared",
    "presets profiles and proxies decide how the network is reached",
    "connections are logged and a running sandbox can be allowed more",
    "a flood to a stalled peer leaves another run alone",
    "the rules of an agent bind its runs jobs hooks and workers",
    "without cgroups limits are refused but a timeout holds",
];
/// Those of `presets/grants.sh`, which run as [`NETWORK_CASES`] do.
const GRANT_CASES: &[&str] =
    &["tracked runs work behind company proxies", "tracked runs learn what to ask for and are granted it"];
/// Those of `secrets.sh`, which run as [`NETWORK_CASES`] do, against `keyed_peers.py`.
const SECRET_CASES: &[&str] = &[
    "tracked secrets are used but never seen",
    "tracked secrets work in python node and their installers",
    "tracked secrets let git fetch and push only what is allowed",
    "tracked secrets follow their sources and refuse exposed ones",
    "tracked secrets stay out of logins and labels",
    "tracked masking starts no program of the repository",
    "tracked secrets in the project are masked or hidden",
    "secrets in the project are masked or hidden",
    "secrets work in jobs on workers and in remote runs",
];
const SECRETS_IN_MEMORY: &str = "secrets are in the memory of no process inside";
/// Each of these ends with the folder of the tools that it needs.
const STRICT_PYTHON: &str = "tracked secrets work in python313";
const FORGE_CLIENTS: &str = "tracked secrets work in git lfs and gh";
const JAVA: &str = "tracked secrets work in java and maven";
const DENIALS: &str = "what is denied fails at once and sends no packet";
const LIMITS: &str = "a command that hits a limit suffers alone";
/// The functions that are fault cases, for whichever user runs them.
const FAULT_CASES: &[(&str, Invariant)] = &[
    ("tracked directories follow the model", Invariant(17)),
    ("a machine that cannot confine is refused", Invariant(19)),
    (DENIALS, Invariant(20)),
    ("tracked undo cuts no file on a full disk", Invariant(24)),
    ("tracked build output makes room first and expiry is reported", Invariant(24)),
    ("tracked writes to home last and are named", Invariant(25)),
    ("tracked held changes follow checkpoints and survive a crash", Invariant(25)),
    ("tracked secrets are used but never seen", Invariant(26)),
    ("tracked secrets follow their sources and refuse exposed ones", Invariant(26)),
    (SECRETS_IN_MEMORY, Invariant(26)),
    ("tracked runs and branches with unreadable records are listed and not passed over", Invariant(28)),
    ("tracked records are damaged in turn", Invariant(28)),
    ("records are damaged in turn in a volume with a zone", Invariant(28)),
];
/// The functions that start a zone.
const HEAVY_CASES: &[&str] = &[
    "records are damaged in turn in a volume with a zone",
    "an undo lists what one zone or run has not saved",
    "an open run outlasts its keep time in a zone",
    "steps work in a strong zone",
    "steps work in a fast zone",
    "steps work in an eventual zone",
];
/// `cases.sh` comes last, because it runs the case.
const FUNCTIONS: &str = concat!(
    include_str!("../../polling/polling.sh"),
    include_str!("network.sh"),
    include_str!("presets/grants.sh"),
    include_str!("secrets.sh"),
    include_str!("limits.sh"),
    include_str!("tracked.sh"),
    include_str!("saved_versions.sh"),
    include_str!("steps.sh"),
    include_str!("rewind.sh"),
    include_str!("origins.sh"),
    include_str!("rules.sh"),
    include_str!("costs.sh"),
    include_str!("plain_builds.sh"),
    include_str!("presets/worktrees.sh"),
    include_str!("presets/tools.sh"),
    include_str!("presets/host.sh"),
    include_str!("presets/file_systems.sh"),
    include_str!("presets/prompts.sh"),
    include_str!("presets/advice.sh"),
    include_str!("presets/home.sh"),
    include_str!("presets/held.sh"),
    include_str!("presets/remote.sh"),
    include_str!("cases.sh")
);

pub fn cases() -> Vec<Case> {
    // Only root can reach the toolchain, which is in its home directory.
    let of_root = [
        "cargo works",
        STORY,
        DENIALS,
        SECRETS_IN_MEMORY,
        "tracked directories on the mount of root belong to their users",
    ];
    let as_root = CASES.iter().chain(&of_root).map(|name| {
        let case = case(name, ROOT);
        if SAME_FOR_ROOT.contains(name) { case.long() } else { case }
    });
    let as_user = [CASES, RULE_CASES, TRACKED_CASES, WORKTREE_CASES, TOOL_CASES, HOME_CASES, NETWORK_CASES]
        .concat()
        .into_iter()
        .map(|name| case(name, NOBODY));
    let as_user = as_user.chain(PROMPT_CASES.iter().flat_map(|name| {
        let in_volume = case(name, NOBODY).long_if(!STEPS_IN_A_VOLUME.contains(name));
        [in_volume, case(format!("tracked {name}").leak(), NOBODY), case(name, ROOT).long()]
    }));
    let as_user = as_user.chain(GRANT_CASES.iter().chain(SECRET_CASES).map(|name| case(name, NOBODY)));
    let as_user = as_user.chain([
        case(STRICT_PYTHON, NOBODY).long().requires(|lab| lab.needs_tool("python313/bin/python3")),
        case(FORGE_CLIENTS, NOBODY).requires(|lab| lab.needs_tool("gh/bin/gh")),
        case(JAVA, NOBODY).long().requires(|lab| lab.needs_tool("maven/bin/mvn")),
    ]);
    let with_users = [HOST_CASES, FILE_SYSTEM_CASES, COST_CASES, PLAIN_BUILD_CASES].concat();
    let as_user = as_user.chain(with_users.into_iter().map(|(name, uid)| case(name, uid)));
    let held = HELD_CASES.iter().flat_map(|name| {
        [case(name, NOBODY).long_if(!HELD_IN_A_VOLUME.contains(name)), case(format!("tracked {name}").leak(), NOBODY)]
    });
    let as_user = as_user.chain(STEP_CASES.iter().flat_map(|name| {
        let in_volume = case(name, NOBODY).long_if(!STEPS_IN_A_VOLUME.contains(name));
        let is_random = [RANDOM_STEPS, RANDOM_REWINDS].contains(name);
        [in_volume, case(format!("tracked {name}").leak(), NOBODY).long_if(is_random)]
    }));
    let as_user = as_user.chain(SINGLE_STEP_CASES.iter().map(|name| case(name, NOBODY)));
    let as_user = as_user.chain(LONG_STEP_CASES.iter().map(|name| case(name, NOBODY).long()));
    let as_user = as_user.chain(
        HELD_CASES
            .iter()
            .chain(ALSO_REMOTE)
            .map(|name| case(format!("remote {name}").leak(), NOBODY).long_if(!HELD_IN_A_VOLUME.contains(name))),
    );
    let reftables = REFTABLE_CASES.iter().flat_map(|name| {
        let in_volume = case(format!("{name} with a reftable").leak(), NOBODY).long_if(*name != LOST_REFS);
        let tracked = case(format!("tracked {name} with a reftable").leak(), NOBODY).long_if(*name != LOST_REFS);
        [in_volume, tracked].map(|case| case.requires(|_| crate::everyday::needs_reftable()))
    });
    let as_user = as_user.chain(reftables).chain([case(format!("tracked {LOST_REFS}").leak(), NOBODY)]);
    let posix = case("tracked directories pass pjdfstest and fsx", NOBODY)
        .early()
        .requires(|lab| lab.needs_tool("bin/pjdfstest").and_then(|()| lab.needs_tool("bin/fsx")));
    let held = held.chain([case("a new branch inherits no held changes", NOBODY)]);
    as_root.chain(as_user).chain(held).chain([posix, case(LIMITS, ROOT).requires(|_| needs_cgroups())]).collect()
}

fn case(name: &'static str, uid: u32) -> Case {
    let user = if uid == ROOT { "root" } else { "an ordinary user" };
    let case = Case::new(format!("{name}, as {user}"), move |lab| run(lab, name, uid));
    let case = case.heavy_if(HEAVY_CASES.contains(&name));
    match FAULT_CASES.iter().find(|(function, _)| *function == name) {
        Some(&(_, invariant)) => case.proves(invariant),
        None => case,
    }
}

fn needs_cgroups() -> Check {
    let is_writable = |path: &str| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
    let unified = "/sys/fs/cgroup/cgroup.subtree_control";
    let enabled = std::fs::read_to_string(unified).ok().filter(|_| is_writable(unified)).unwrap_or_default();
    let has = |name: &&str| enabled.contains(name) || is_writable(&format!("/sys/fs/cgroup/{name}/cgroup.procs"));
    match ["memory", "pids", "cpu"].iter().all(has) {
        true => Ok(()),
        false => Err(Stop::Skipped("needs writable cgroups with the memory, pids and cpu controllers".to_owned())),
    }
}

fn run(lab: &Lab, name: &str, uid: u32) -> Check {
    let scratch = Scratch::new(&lab.scratch, "run")?;
    // They are too long for a variable.
    std::fs::write(scratch.path().join("functions.sh"), FUNCTIONS)?;
    let mut tool = Tool::new("unshare");
    let has_secrets =
        SECRET_CASES.contains(&name) || [STRICT_PYTHON, FORGE_CLIENTS, JAVA, SECRETS_IN_MEMORY].contains(&name);
    if has_secrets {
        tool = tool.env("KEYED_PEERS", include_str!("keyed_peers.py"));
    }
    if has_secrets
        || name.starts_with("remote ")
        || NETWORK_CASES.contains(&name)
        || GRANT_CASES.contains(&name)
        || name == LIMITS
    {
        tool = tool.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        tool = tool.args(["bash", "-c", include_str!("internet.sh"), "bash", "unshare"]);
    }
    if name.ends_with(" zone") {
        // The daemon listens on its default port, and `share` must not see other cases' processes at the same path.
        tool = tool.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        tool = tool.args(["bash", "-c", "ip link set lo up && exec \"$@\"", "bash", "unshare"]);
    }
    tool.args(["--mount", "--propagation", "private", "bash", "-c", include_str!("machine.sh"), "bash"])
        .args([uid.to_string(), name.replace(' ', "_")])
        .within(scratch.path())
        .env("PROGRAM", &lab.binary)
        .env("TOOLS", &lab.tools)
        .env("CASES", ". /mnt/functions.sh")
        .env("TERMINAL", include_str!("terminal.py"))
        .env("PEERS", include_str!("peers.py"))
        .env("MODEL", include_str!("model.py"))
        .env("RECORDS", include_str!("records.py"))
        .env("FORMATS", include_str!("../../../docs/internals/formats.md"))
        .env("SEED", lab.seed.to_string())
        .env("ROUNDS", lab.scale(lab.shorten(1, 2), 40).to_string())
        .env("FSX_OPERATIONS", lab.shorten("400", "1500"))
        .timeout_s(lab.scale(240, 1800))
        .run()?
        .check()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tagged_function_is_a_case() {
        let cases = cases();
        for function in FAULT_CASES.iter().map(|(function, _)| function).chain(HEAVY_CASES) {
            let start = format!("{function}, as ");
            assert!(cases.iter().any(|case| case.name.starts_with(&start)), "no case runs {function:?}");
        }
    }
}
