//! [`Status`]: the file from which a command learns its rules, and what to ask its owner for.

use std::path::{Path, PathBuf};

use nexus_control::NewRun;
use nexus_sandbox::{FileCopy, Sandbox};
use nexus_services::api::{Containment, NetworkRules};
use serde::Serialize;

/// Names the file.
pub const SANDBOX_VARIABLE: &str = "NEXUS_SANDBOX";
const FILE: &str = "/run/nexus-sandbox/status.json";
/// Its place if the command has the host's /run.
const FILE_IN_DEV: &str = "/dev/nexus-sandbox/status.json";
const ABOUT: &str = "This command runs in a sandbox of `nexus-fuse run`, and cannot change its rules. If it needs \
    something that is listed with a `grant`, ask the user to run that command in another terminal, in the project. \
    With --save added, later runs get it too.";
/// The most entries of each list of denials.
const MAX_LATEST: usize = 50;

#[derive(Serialize, Clone, Default, PartialEq)]
pub(crate) struct Status {
    about: &'static str,
    rules: StartingRules,
    /// What `allow` has added since the start.
    pub granted: NetworkRules,
    pub connections: Latest,
    pub paths: Latest,
    pub servers: Vec<Server>,
}

#[derive(Serialize, Clone, Default, PartialEq)]
struct StartingRules {
    read: Vec<String>,
    write: Vec<String>,
    hide: Vec<String>,
    read_only: Vec<String>,
    /// The patterns whose changes succeed, but wait for `accept`.
    hold: Vec<String>,
    hold_git: bool,
    protect_git: bool,
    /// Each must allow a connection. Without any, the network is open.
    network: Vec<NetworkRules>,
}

/// Something that was denied or has failed.
#[derive(Serialize, Clone, PartialEq)]
pub(crate) struct Denial {
    pub target: String,
    pub reason: String,
    /// The owner's command that allows it.
    pub grant: Option<String>,
}

/// A server of the command that is not published.
#[derive(Serialize, Clone, PartialEq)]
pub(crate) struct Server {
    pub port: u16,
    pub grant: Option<String>,
}

/// The latest denial of each target, newest first.
#[derive(Serialize, Clone, Default, PartialEq)]
#[serde(transparent)]
pub(crate) struct Latest {
    denials: Vec<Denial>,
    /// How many of the first have been added since [`Latest::take_new`].
    #[serde(skip)]
    new_count: usize,
}

impl Latest {
    pub(crate) fn add(&mut self, denial: Denial) {
        self.remove(&denial.target);
        self.denials.insert(0, denial);
        self.denials.truncate(MAX_LATEST);
        self.new_count = self.denials.len().min(self.new_count + 1);
    }

    pub(crate) fn remove(&mut self, target: &str) {
        let Some(index) = self.denials.iter().position(|denial| denial.target == target) else { return };
        self.denials.remove(index);
        if index < self.new_count {
            self.new_count -= 1;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Denial> {
        self.denials.iter()
    }

    pub(crate) fn take_new(&mut self) -> Vec<Denial> {
        self.denials.iter().take(std::mem::take(&mut self.new_count)).cloned().collect()
    }
}

/// The file of the run that this process is in. The variable would not do, because agents filter their children's.
pub(crate) fn own_file() -> Option<&'static Path> {
    [FILE_IN_DEV, FILE].into_iter().map(Path::new).find(|path| path.exists())
}

/// Whether this process is in the sandbox of a run.
pub fn is_inside() -> bool {
    own_file().is_some()
}

impl Status {
    pub(crate) fn new(run: &NewRun, sandbox: &Sandbox, containment: &[Containment]) -> Status {
        let scope = run.scope.clone();
        let text = |path: &PathBuf| path.display().to_string();
        let is_held = |pattern: &String| scope.holding.roles.get(pattern).is_some_and(|role| role.holds());
        let (hold, read_only) = scope.read_only.into_iter().partition(is_held);
        let rules = StartingRules {
            read: scope.read.iter().map(|path| &path.0).chain(&sandbox.read).map(text).collect(),
            write: scope.write.iter().map(|path| &path.0).chain(&sandbox.write).map(text).collect(),
            hide: scope.hide,
            read_only,
            hold,
            hold_git: scope.holding.git,
            protect_git: scope.protects_git && !scope.holding.git,
            network: containment.iter().filter_map(|one| one.network.clone()).collect(),
        };
        Status { about: ABOUT, rules, ..Status::default() }
    }

    /// Gives a sandbox the file and its variable.
    pub(crate) fn add_to(&self, sandbox: &mut Sandbox) {
        // The file needs a mount point, which only a directory of the sandbox's own can get.
        let mut given = sandbox.read.iter().chain(&sandbox.write);
        let has_real_run = given.any(|path| path.canonicalize().is_ok_and(|path| path == Path::new("/run")));
        let path = PathBuf::from(if has_real_run { FILE_IN_DEV } else { FILE });
        sandbox.env.insert(SANDBOX_VARIABLE.into(), path.clone().into());
        sandbox.status = Some(FileCopy { path, content: self.encode() });
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        // Strings, numbers and lists always have an encoding.
        let mut bytes = serde_json::to_vec_pretty(self).unwrap_or_default();
        bytes.push(b'\n');
        bytes
    }
}
