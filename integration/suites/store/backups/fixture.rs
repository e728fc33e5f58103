//! A directory that is backed up in one of the ways that Nexus has, behind one interface.

use std::fs;
use std::path::PathBuf;

use nexus_harness::cluster::{Cluster, Node};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::Tool;
use nexus_harness::tree::{self, Tree};
use serde_json::Value;

use crate::store::TIMEOUT;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Volume,
    /// A volume that began locally, and got a store for its backups later.
    LocalVolume,
    /// A zone of two in the backups of one member's volume.
    ZoneInVolume,
    ZoneWithStore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Site {
    Bucket,
    Directory,
}

/// The directory `zone` of the first node, whose backups are kept for an hour.
pub struct BackedUp {
    pub cluster: Cluster,
    server: Server,
    pub scratch: Scratch,
    /// The store's URL and the flag for its endpoint.
    pub location: String,
    kind: Kind,
    lab: Lab,
}

/// A backup, and the files that it must have.
pub struct State {
    pub time: String,
    pub files: Tree,
}

/// A backup that is mounted.
pub struct View {
    pub mount: Mount,
    pub dir: PathBuf,
    _scratch: Scratch,
}

impl BackedUp {
    pub fn new(lab: &Lab, kind: Kind, site: Site) -> Check<BackedUp> {
        let scratch = Scratch::new(&lab.scratch, "backups")?;
        let server = Server::start(lab, &scratch)?;
        let location = match site {
            Site::Bucket => format!("{} --endpoint {}", server.url("store"), server.endpoint()),
            Site::Directory => format!("file://{}/store", scratch.path().display()),
        };
        let store = format!("--store {location} --keep-backups 1h");
        let mut this =
            BackedUp { cluster: Cluster::from(Vec::new()), server, scratch, location, kind, lab: lab.clone() };
        let owner = this.node("owner", if matches!(kind, Kind::Volume | Kind::ZoneInVolume) { &store } else { "" })?;
        fs::create_dir_all(&owner.zone)?;
        fs::write(owner.path("from the start"), "content")?;
        this.cluster = match kind {
            Kind::Volume | Kind::LocalVolume => Cluster::from(vec![owner]),
            Kind::ZoneInVolume => Cluster::of(vec![owner, this.node("member", "")?], &[])?,
            Kind::ZoneWithStore => Cluster::of(vec![owner], &words(&store))?,
        };
        if kind == Kind::LocalVolume {
            let added = this.owner()?.ok(&format!("store add far {} --mount .", this.location))?;
            ensure!(added.contains("store set far --backups"), "it does not say that there is no backup: {added}");
            this.owner()?.ok("store set far --backups --keep-backups 1h --mount .")?;
        }
        Ok(this)
    }

    fn node(&self, name: &str, flags: &str) -> Check<Node> {
        Node::customised(&self.lab, name, |mount| self.server.credentials(mount).with_arguments(&words(flags)))
    }

    pub fn owner(&self) -> Check<&Node> {
        self.cluster.at(0)
    }

    /// Replaces the files with new ones from each member, and backs them up.
    pub fn replace_files(&self, name: &str) -> Check<State> {
        for (number, node) in self.cluster.nodes.iter().enumerate() {
            write_files(node, &format!("{name}-{number}"), &format!("*-{number}"))?;
        }
        if self.kind == Kind::ZoneInVolume {
            self.cluster.agree(TIMEOUT)?;
        }
        self.back_up(self.owner()?)
    }

    pub fn back_up(&self, node: &Node) -> Check<State> {
        node.ok("flush --mount .")?;
        let Some(time) = self.times()?.pop() else { fail!("no backup is listed after a flush") };
        Ok(State { time, files: tree::read(&node.zone)? })
    }

    /// The listed times, oldest first.
    pub fn times(&self) -> Check<Vec<String>> {
        Ok(self.list()?.iter().filter_map(|backup| backup.get("time")?.as_str()).map(str::to_owned).collect())
    }

    /// The entries of `restore --list --json`.
    pub fn list(&self) -> Check<Vec<Value>> {
        let listed: Value = status::parse(&self.owner()?.ok(&format!("restore {} --list --json", self.location))?)?;
        Ok(listed.get("backups").and_then(Value::as_array).cloned().unwrap_or_default())
    }

    /// A key of the entry for a backup.
    pub fn listed(&self, state: &State, key: &str) -> Check<Value> {
        let backups = self.list()?;
        let entry = backups.iter().find(|backup| backup.get("time").is_some_and(|time| *time == *state.time));
        let Some(value) = entry.and_then(|entry| entry.get(key)) else { fail!("{} is not in {backups:?}", state.time) };
        Ok(value.clone())
    }

    pub fn view(&self, flags: &str) -> Check<View> {
        let scratch = Scratch::new(&self.lab.scratch, "view")?;
        let flags = format!("--from {} {flags}", self.location);
        let mut mount = self
            .server
            .credentials(self.lab.mount_on(&scratch.path().join("data"), &scratch)?)
            .with_arguments(&words(&flags));
        mount.start().during(flags)?;
        let dir = mount.point().join(if self.kind == Kind::ZoneWithStore { "" } else { "zone" });
        Ok(View { mount, dir, _scratch: scratch })
    }

    /// Mounts a backup, and compares it with its files.
    pub fn verify(&self, state: &State) -> Check {
        let mut view = self.view(&format!("--at {}", state.time))?;
        state.compare(&view.dir)?;
        view.mount.program().args(["fsck", "--deep"]).arg(view.mount.point()).ok()?;
        view.unmount()
    }

    /// Restores a backup on another machine.
    pub fn restore(&self, state: &State) -> Check<Node> {
        let mut node = self.node("other", "")?;
        let flags = format!("{} --at {}", self.location, state.time);
        let ended = if self.kind == Kind::ZoneWithStore {
            node.command(&format!("zone restore {flags} zone")).run()?
        } else {
            node.stop()?;
            fs::remove_dir_all(node.mount.data())?;
            let restore = node.mount.program().arg("restore").args(words(&flags));
            let ended = restore.arg("--data").arg(node.mount.data()).run()?;
            node.mount.start()?;
            ended
        };
        ended.check()?;
        let said = ended.out + &ended.err;
        ensure!(["taken over", "claim", "--from"].iter().all(|word| said.contains(word)), "restore said: {said}");
        state.compare(&node.zone).map(|()| node)
    }

    pub fn keep_command(&self, time: &str) -> String {
        match self.kind {
            Kind::ZoneWithStore => format!("zone store zone --keep-backups {time}"),
            Kind::LocalVolume => format!("store set far --keep-backups {time} --mount ."),
            Kind::Volume | Kind::ZoneInVolume => format!("store set default --keep-backups {time} --mount ."),
        }
    }

    pub fn claim_command(&self) -> &'static str {
        if self.kind == Kind::ZoneWithStore { "zone store zone --claim" } else { "store claim --mount ." }
    }
}

impl View {
    /// The command also unmounts the zones in it.
    pub fn unmount(&mut self) -> Check {
        self.mount.program().arg("umount").arg(self.mount.point()).ok()?;
        self.mount.ended()
    }
}

impl State {
    pub fn compare(&self, dir: &std::path::Path) -> Check {
        let found = tree::read(dir).during(format!("reading the backup of {}", self.time))?;
        let differences = tree::differences(&self.files, &found, |one, other| one.mtime == other.mtime);
        ensure!(differences.is_empty(), "the backup of {} differs: {}", self.time, differences.join("; "));
        Ok(())
    }
}

/// Removes the directories that match `old`, and writes one with some kinds of files.
pub fn write_files(node: &Node, name: &str, old: &str) -> Check {
    let script =
        format!("rm -rf {old}; mkdir {name}; cd {name}; seq -f '{name} %g' 30000 >big; ln big hard; ln -s big soft");
    Tool::shell(&script).within(&node.zone).ok().map(drop)
}

fn words(flags: &str) -> Vec<&str> {
    flags.split_whitespace().collect()
}
