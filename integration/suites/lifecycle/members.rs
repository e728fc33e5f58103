//! What the life-cycle test adds to a cluster: its settings and stores, and the loss and replacement of machines.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use nexus_harness::cluster::{Cluster, Machine, Node};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::wait_until;
use rustix::fs::FallocateFlags;
use serde_json::Value;

use super::backups::Backups;
use super::bucket::Bucket;

/// The number of machines.
pub const COUNT: usize = 3;
/// The name of the zone and of its directory.
const ZONE: &str = "zone";
/// How long a member may take to keep the text of a failed save.
const KEEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The size of a tiny machine's disk.
const DISK_MIB: u64 = 512;
/// The file that fills a disk.
const BALLAST: &str = "ballast";

/// The mode of a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Strong,
    Fast,
    Eventual,
}

/// Where the zone's content and backups are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Storage {
    /// With the members. The keeper's volume has a store, and backs the zone up.
    Disks { keeper: usize },
    /// In the zone's own store. One machine, but never the first, may have no access to it.
    Bucket { without_access: Option<usize> },
}

/// How the machines are set up.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub mode: Mode,
    pub storage: Storage,
    /// Whether daemons have tiny sizes, short timeouts and small disks of their own, instead of the defaults.
    pub is_tiny: bool,
}

/// An error or warning in `status`.
#[derive(Debug)]
pub struct Condition {
    pub kind: String,
    pub message: String,
}

/// All machines. A replacement takes the number and the address of its predecessor.
pub struct Members {
    pub setup: Setup,
    lab: Lab,
    pub cluster: Cluster,
    /// The machines that have the files: they have joined the zone, or are about to share them.
    with_files: BTreeSet<usize>,
    /// The keeper's store, which outlives the machines.
    store: Scratch,
    /// The zone's own store, if it has one.
    bucket: Option<Bucket>,
    /// The names of the sealed blobs in which a byte has flipped.
    pub flipped_blobs: Vec<String>,
}

impl Mode {
    pub fn of_seed(seed: u64) -> Mode {
        match seed % 3 {
            1 => Mode::Strong,
            2 => Mode::Fast,
            _ => Mode::Eventual,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Setup {
    /// The machine whose volume has a store.
    pub fn keeper(self) -> Option<usize> {
        match self.storage {
            Storage::Disks { keeper } => Some(keeper),
            Storage::Bucket { .. } => None,
        }
    }

    /// Whether a machine has access to the zone's own store.
    pub fn has_access(self, number: usize) -> bool {
        matches!(self.storage, Storage::Bucket { without_access } if without_access != Some(number))
    }

    /// How long a command may take, and how long the zone may take to become healthy.
    pub fn timeout(self) -> Duration {
        Duration::from_secs(if self.is_tiny { 90 } else { 3600 })
    }
}

impl Members {
    /// Starts the daemons. The first has an empty directory to share.
    pub fn start(lab: &Lab, setup: Setup) -> Check<Members> {
        lab.needs_mount()?;
        let store = Scratch::new(&lab.scratch, "store")?;
        let hosts = Hosts::new(COUNT)?;
        let bucket = match setup.storage {
            Storage::Disks { .. } => None,
            Storage::Bucket { .. } => Some(Bucket::start(lab, &hosts, COUNT)?),
        };
        let cluster = Cluster::from(Vec::new()).with_hosts(hosts);
        let with_files = BTreeSet::from([0]);
        let mut members =
            Members { setup, lab: lab.clone(), cluster, with_files, store, bucket, flipped_blobs: Vec::new() };
        for number in 0..COUNT {
            let mut node = members.new_machine(number)?;
            node.mount.start()?;
            members.cluster.nodes.push(node);
        }
        fs::create_dir(&members.at(0)?.zone)?;
        Ok(members)
    }

    /// Prepares a machine with an empty disk, whose daemon is not started yet.
    fn new_machine(&self, number: usize) -> Check<Node> {
        let machine = Machine {
            disk_mib: self.setup.is_tiny.then_some(DISK_MIB),
            timeout: Some(self.setup.timeout()),
            ..self.cluster.network(|hosts| Ok(Machine::host(hosts, number)))?
        };
        Node::prepare(&self.lab, &format!("m{number}"), machine, |mut mount| {
            if self.setup.is_tiny {
                // Release builds ignore the variable, so the memory limit is the lowest too.
                mount = mount.with_variable("NEXUS_TINY_SIZES", "1").with_arguments(&["--memory", "32M"]);
                mount = mount.with_options("zone_timeout=10");
            }
            if let Some(bucket) = &self.bucket
                && self.setup.has_access(number)
            {
                mount = bucket.with_credentials(mount);
            }
            if self.store_of(number).is_some() {
                let interval = if self.setup.is_tiny { "5s" } else { "1m" };
                mount = mount.with_arguments(&["--store", &self.store_url(), "--store-backup", interval]);
            }
            mount
        })
    }

    /// The directory of a machine's store, if it has one.
    pub fn store_of(&self, number: usize) -> Option<&Path> {
        (Some(number) == self.setup.keeper()).then(|| self.store.path())
    }

    fn store_url(&self) -> String {
        format!("file://{}", self.store.path().display())
    }

    pub fn bucket(&self) -> Check<&Bucket> {
        let Some(bucket) = &self.bucket else { fail!("the zone has no store") };
        Ok(bucket)
    }

    /// A reader of the backups in the zone's own store, which must stay for `keep_s`.
    pub fn backups(&self, keep_s: u64) -> Check<Backups> {
        Backups::new(&self.lab, &self.bucket()?.server, self.bucket()?.url(), keep_s)
    }

    pub fn at(&self, number: usize) -> Check<&Node> {
        self.cluster.at(number)
    }

    pub fn at_mut(&mut self, number: usize) -> Check<&mut Node> {
        self.cluster.at_mut(number)
    }

    /// The numbers of the machines that have the files.
    pub fn with_files(&self) -> Vec<usize> {
        self.with_files.iter().copied().collect()
    }

    /// Runs a command for the volume of a machine, which must succeed.
    pub fn run(&self, number: usize, words: &[&str]) -> Check<String> {
        self.at(number)?.on_volume(words).ok().during(format!("`{}` on member {number}", words.join(" ")))
    }

    /// Waits until every member is online, has sent its changes, and has the others'.
    pub fn await_sync(&self) -> Check {
        // The command says what is missing if it gives up before it is killed.
        let timeout = format!("{}s", self.setup.timeout().as_secs() - 10);
        for number in self.with_files() {
            self.run(number, &["zone", "sync", "--timeout", &timeout])?;
        }
        Ok(())
    }

    /// Shares the first machine's directory.
    pub fn share(&self) -> Check {
        let mut share = self.at(0)?.share();
        if let Some(bucket) = &self.bucket {
            // Kept backups would keep every object, and so hide one that is given up too early.
            share = share.args(["--store", &bucket.url(), "--endpoint", &bucket.endpoint(), "--keep-backups", "0"]);
        }
        share.args(["--mode", &self.setup.mode.to_string()]).ok().map(drop)
    }

    pub fn join(&mut self, number: usize) -> Check {
        let invitation = self.run(self.other_than(number)?, &["zone", "invite"])?;
        let mut join = self.at(number)?.join(&invitation);
        if self.setup.has_access(number) {
            join = join.args(["--endpoint", &self.bucket()?.endpoint()]);
        }
        join.ok()?;
        self.with_files.insert(number);
        if Some(number) == self.setup.keeper() {
            self.run(number, &["zone", "backup"])?;
        }
        Ok(())
    }

    /// A member that has the files, other than this one.
    pub fn other_than(&self, number: usize) -> Check<usize> {
        let Some(other) = self.with_files().into_iter().find(|other| *other != number) else {
            fail!("member {number} is the only one")
        };
        Ok(other)
    }

    /// Kills a member, and removes it from the zone.
    pub fn lose(&mut self, number: usize) -> Check {
        let id = self.at(number)?.member()?;
        self.at_mut(number)?.mount.kill()?;
        self.run(self.other_than(number)?, &["zone", "remove-member", ZONE, &id])?;
        self.renew(number)
    }

    /// Lets a member leave the zone.
    pub fn leave(&mut self, number: usize) -> Check {
        self.run(number, &["zone", "leave", ZONE])?;
        self.renew(number)
    }

    /// Replaces a machine with an empty one. The keeper's successor gets an empty store.
    fn renew(&mut self, number: usize) -> Check {
        self.at_mut(number)?.mount.kill()?;
        if Some(number) == self.setup.keeper() {
            self.store = Scratch::new(&self.lab.scratch, "store")?;
        }
        self.with_files.remove(&number);
        *self.at_mut(number)? = self.new_machine(number)?;
        self.at_mut(number)?.mount.start()
    }

    /// Loses all machines at once, and restores the keeper's volume or the zone from its store.
    pub fn restore(&mut self) -> Check {
        for machine in &mut self.cluster.nodes {
            machine.mount.kill()?;
        }
        match self.setup.storage {
            Storage::Disks { keeper } => self.restore_volume(keeper),
            Storage::Bucket { .. } => self.restore_zone(),
        }
    }

    fn restore_zone(&mut self) -> Check {
        (0..COUNT).try_for_each(|number| self.renew(number))?;
        let dir = &self.at(0)?.zone;
        fs::create_dir(dir)?;
        let bucket = self.bucket()?;
        self.at(0)?
            .program()
            .args(["zone", "restore", &bucket.url()])
            .arg(dir)
            .args(["--endpoint", &bucket.endpoint()])
            .ok()?;
        self.with_files.insert(0);
        Ok(())
    }

    fn restore_volume(&mut self, keeper: usize) -> Check {
        for number in (0..COUNT).filter(|number| *number != keeper) {
            self.renew(number)?;
        }
        *self.at_mut(keeper)? = self.new_machine(keeper)?;
        let restore = self.at(keeper)?.program().args(["restore", &self.store_url(), "--data"]);
        restore.arg(self.at(keeper)?.mount.data()).ok()?;
        self.with_files.insert(keeper);
        self.at_mut(keeper)?.start_again()
    }
}

/// The errors and warnings in a member's `status`.
pub fn conditions(member: &Node) -> Check<Vec<Condition>> {
    let status = status::volume(&member.mount)?;
    let Some(conditions) = status.pointer("/health/conditions").and_then(Value::as_array) else {
        fail!("the daemon reports no health: {status}")
    };
    let text = |condition: &Value, key| condition.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    Ok(conditions.iter().map(|one| Condition { kind: text(one, "kind"), message: text(one, "message") }).collect())
}

/// Deletes the changes that the zone has rejected, which `status` must have reported. Returns the kept files.
pub fn take_rejected(member: &Node) -> Check<Vec<Vec<u8>>> {
    wait_until("the text of each failed save is kept", KEEP_TIMEOUT, || {
        Ok(conditions(member)?.iter().all(|condition| condition.kind != "zone_save_failed"))
    })?;
    take_kept(member, |_| true)
}

/// Deletes the texts that a member has kept because it overwrote a file that it had read while it was cut off.
pub fn take_displaced(member: &Node) -> Check<Vec<Vec<u8>>> {
    take_kept(member, |list| list.contains("had changed while this node was cut off"))
}

fn take_kept(member: &Node, is_wanted: impl Fn(&str) -> bool) -> Check<Vec<Vec<u8>>> {
    let directory = member.mount.data().join("zones/rejected");
    let mut files = Vec::new();
    if !directory.exists() {
        return Ok(files);
    }
    for rejection in fs::read_dir(directory)? {
        let rejection = rejection?.path();
        // A copy of late text is no rejection: the save that has displaced that text has succeeded.
        if rejection.to_string_lossy().ends_with("-late") {
            continue;
        }
        if !is_wanted(&fs::read_to_string(rejection.join("changes.txt")).unwrap_or_default()) {
            continue;
        }
        let conditions = conditions(member)?;
        let is_reported = conditions.iter().any(|condition| condition.kind == "zone_changes_rejected");
        ensure!(is_reported, "status is silent about {}: {conditions:?}", rejection.display());
        for file in fs::read_dir(&rejection)? {
            files.push(fs::read(file?.path())?);
        }
        fs::remove_dir_all(rejection)?;
    }
    Ok(files)
}

/// Takes all free space of a member's disk.
pub fn fill_disk(member: &Node) -> Check {
    let mut ballast = File::create(member.disk()?.join(BALLAST))?;
    // ext4 keeps what it has allocated when this fails, and the writes take the rest.
    let _ = rustix::fs::fallocate(&ballast, FallocateFlags::KEEP_SIZE, 1 << 30, DISK_MIB << 20);
    while ballast.write_all(&[0; 4096]).is_ok() {}
    Ok(())
}

pub fn free_disk(member: &Node) -> Check {
    Ok(fs::remove_file(member.disk()?.join(BALLAST))?)
}
