//! What must hold when something goes back or away: mounts after a crash, file ids after a rollback of the volume, and
//! mapped pages across a restore. Each case is a function in the script of its group.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::transport::Transport;
use nexus_harness::{ports, s3};

use crate::mounts::as_ordinary_user;

/// A script, and how the names of its cases start.
#[derive(Clone, Copy)]
struct Group {
    prefix: &'static str,
    script: &'static str,
}

const CRASHES: Group = Group { prefix: "after a crash,", script: include_str!("crashes.py") };
const ROLLBACKS: Group = Group { prefix: "old file ids", script: include_str!("rollbacks.py") };
const MAPPINGS: Group = Group { prefix: "dirty mapped pages", script: include_str!("mappings.py") };

#[derive(Clone, Copy)]
enum User {
    Root,
    Ordinary,
}

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |group: Group, name: &'static str| {
        Case::new(format!("{} {name}", group.prefix), move |lab| run(lab, group, name, User::Root))
    };
    let as_user = |name: &'static str| {
        let title = format!("{} {name} for an ordinary user", CRASHES.prefix);
        Case::new(title, move |lab| run(lab, CRASHES, name, User::Ordinary))
    };
    vec![
        case(CRASHES, "all mounts come back").long(),
        case(CRASHES, "all mounts come back over fuser").long(),
        case(CRASHES, "all mounts come back over io_uring").long().requires(|_| Transport::Ring.needed()),
        case(CRASHES, "the mounts that are left come back with their options"),
        case(CRASHES, "an unmount during the recovery is final"),
        case(CRASHES, "a new mount replaces the dead one in one step"),
        as_user("all mounts come back"),
        as_user("old files are stale and new ones current"),
        case(ROLLBACKS, "are stale after the data directory is copied back"),
        case(ROLLBACKS, "are stale after a restore"),
        case(ROLLBACKS, "are stale after a volume in memory starts again"),
        case(ROLLBACKS, "stay valid across a restart"),
        case(ROLLBACKS, "give no rights after a power loss"),
        case(ROLLBACKS, "are not reused after a recovery of the zone").heavy(),
        case(ROLLBACKS, "leave readdir32 with narrow numbers"),
        case(MAPPINGS, "do not overwrite the restore of a client"),
        case(MAPPINGS, "are in automatic snapshots"),
        case(MAPPINGS, "are compared and merged"),
        case(MAPPINGS, "are written back in a run"),
    ]
}

fn run(lab: &Lab, group: Group, name: &str, user: User) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "recovery")?;
    let script = scratch.path().join("cases.py");
    fs::write(&script, group.script)?;
    fs::write(scratch.path().join("daemon.py"), include_str!("../restart/daemon.py"))?;
    fs::write(scratch.path().join("polling.py"), include_str!("../../../polling/polling.py"))?;
    let bucket = s3::Server::start(lab, &scratch)?;
    let tool = match user {
        User::Root => Tool::new("python3").within(scratch.path()).env("BINARY", &lab.binary),
        // `env` searches PATH with the user's rights.
        User::Ordinary => as_ordinary_user(lab, &scratch).args(["env", "python3"]).env("BINARY", "nexus-fuse"),
    };
    let tool = tool.env("BUCKET", bucket.url("attached")).env("ENDPOINT", bucket.endpoint());
    let tool = tool.env("AWS_ACCESS_KEY_ID", s3::KEYS.0).env("AWS_SECRET_ACCESS_KEY", s3::KEYS.1);
    let tool = tool.env("ADDRESSES", [ports::address()?, ports::address()?].join(" "));
    tool.arg(&script).arg(name.replace(' ', "_")).timeout_s(600).ok().map(drop)
}
