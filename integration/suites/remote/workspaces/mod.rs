//! Branches and snapshots through a server: tokens, `run --server`, delegations, the disk cache, and the restart of a
//! client's daemon.

mod faults;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::remote::Server;
use nexus_harness::tool::Tool;
use nexus_harness::transport::Transport;

use crate::LAST_RELEASE;
use crate::zones::released;

const PRELUDE: [&str; 2] = [include_str!("../../../polling/polling.sh"), include_str!("prelude.sh")];
const SCRIPTS: [&str; 7] = [
    include_str!("rights.sh"),
    include_str!("runs.sh"),
    include_str!("delegations.sh"),
    include_str!("round_trips.sh"),
    include_str!("daemons.sh"),
    include_str!("life_cycle.sh"),
    include_str!("presets.sh"),
];

pub fn cases(_: &Lab) -> Vec<Case> {
    let case = |name: &str, test: &'static str| Case::new(format!("workspaces: {name}"), move |lab| run(lab, test));
    let mut cases = vec![
        case("a branch is mounted with its token, diffed and merged", "story"),
        case("a branch's token opens nothing else, and keeps its agent's rules", "token"),
        case("opening, branching and merging need their rights", "rights"),
        case("a removed agent's work does not pass to its namesake", "removed_agents"),
        case("a merge moves no directory into or out of a rule", "moved_directories"),
        case("snapshots and branches open in mounts and file commands", "file_commands"),
        case("a branch expires, and has its quota", "limits"),
        case("an expired branch is announced, kept, and given more time and room", "expiry"),
        case("a branch is complete if its access ends just after a change", "ended_access"),
        case("a merge takes no file that a client is writing", "open_files"),
        case("a merge warns of killed, local and its own writers", "suspect_files"),
        case("a merge warns of a write that failed while its client was cut off", "write_during_outage"),
        case("a preset gives the same results as locally", "preset_files"),
        case("git rebases and clones under a preset as it does locally", "preset_git").long(),
        case("what a preset holds waits for somebody who may write it", "preset_consent"),
        case("a preset stays within the token's rules and the quota", "preset_limits"),
        case("a preset's held changes follow a review and a restart", "preset_in_progress"),
        case("an accepted change stays in its workspace, and can be undone", "preset_after_accept"),
        case("a preset guards the hooks that git names by the server's paths", "preset_named_hooks"),
        case("a preset gets the saved grants of its project", "saved_grants"),
        case("a client's files get the owners of the project", "owners"),
        case("each project has its own caches and home directory", "homes"),
        case("run confines a command in a server's branch", "run_in_branch"),
        case("a command adds steps on the server, and is told that a branch has none", "steps_from_inside"),
        case("run has its log, diff and undo on the server", "numbered_run"),
        case("an ordinary user runs a command with a disk cache", "ordinary_user"),
        case("git, make and SQLite work under a delegation", "programs"),
        case("a delegation is recalled, and its opens are logged", "recall"),
        case("grep, git status and cp take few round trips", "few_round_trips"),
        case("prefetching stays within the rights, and is logged", "prefetch_rights"),
        case("prefetching serves no stale content", "prefetch_changes"),
        case("a delegated copy reaches another store", "copy_between_stores"),
        case("a path through a large directory does not list it", "large_directory"),
        case("a full quota fails the write or blocks the merge", "full_quota"),
        case("the disk cache is shared, bounded and verified", "disk_cache"),
        case("a client's daemon restarts under open files", "restart"),
        case("a supervised client comes back after a crash", "supervise"),
    ];
    cases.extend(faults::cases());
    cases
}

/// The case of the upgrade suite.
pub fn with_release() -> Case {
    released::case("a delegation works with its client and its server", |lab| run(lab, "released_delegation"))
}

/// Runs a function of the scripts against a server that has a mount of its own.
fn run(lab: &Lab, test: &str) -> Check {
    run_script(lab, &SCRIPTS, test)
}

/// Runs the function `test_NAME` of `scripts` as a client of a new server.
pub(super) fn run_script(lab: &Lab, scripts: &[&str], test: &str) -> Check {
    let zones = ports::address()?;
    let mut server = Server::with(lab, true, |daemon| {
        // Only this transport can restart.
        let daemon = daemon.with_transport(Some(Transport::Device));
        daemon.with_arguments(&["--max-branches", "2", "--lease", "5s", "--listen", &zones])
    })?;
    let script = format!("{}{}\ntest_{test}", PRELUDE.concat(), scripts.concat());
    Tool::new("unshare")
        .args(["--mount", "--propagation", "private", "bash", "-c", &script])
        .within(server.scratch.subdir("client")?)
        .env("PROGRAM", &lab.binary)
        .env("RELEASED", lab.releases.join(LAST_RELEASE).join("nexus-fuse"))
        .env("SERVER", server.address())
        .env("SPARE_ADDRESS", ports::address()?)
        .env("HTTP_ADDRESS", ports::address()?)
        .env("DATA", server.daemon.data())
        .env("HUB", server.daemon.point())
        .ok()?;
    // Unlike umount(2), it also removes the mounts of zones.
    server.daemon.program().arg("umount").arg(server.daemon.point()).ok()?;
    server.daemon.ended()?;
    server.daemon.check_log()?;
    server.daemon.fsck()
}
