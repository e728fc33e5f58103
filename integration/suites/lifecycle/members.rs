//! The machines of the zone: their daemons, disks, store and network, and the commands that an operator runs on them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::hosts::Hosts;
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, is_mount_point, signal};
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::fs::FallocateFlags;
use rustix::process::Signal;
use serde_json::Value;

use super::bucket::Bucket;

/// The number of machines.
pub const COUNT: usize = 3;
/// The name of the zone and of its directory.
const ZONE: &str = "zone";
/// The size of a tiny machine's disk.
const DISK_MIB: u64 = 512;
/// The number of lines of each daemon's log that a failure prints.
const LOG_LINES: usize = 25;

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

/// One machine.
pub struct Member {
    pub mount: Mount,
    /// The directory of its store, if it has one.
    pub store: Option<PathBuf>,
    /// Whether it has the files: it has joined the zone, or is about to share them.
    pub has_files: bool,
    // Dropped after the mount, and before the directory that holds its image.
    disk: Option<Image>,
    _scratch: Scratch,
}

/// All machines. A replacement takes the number and the address of its predecessor.
pub struct Members {
    pub setup: Setup,
    lab: Lab,
    machines: Vec<Member>,
    /// The keeper's store, which outlives the machines.
    store: Scratch,
    /// The zone's own store, if it has one.
    bucket: Option<Bucket>,
    // Dropped last: the daemons must exit before their namespaces are removed.
    pub hosts: Hosts,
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
        let mut members = Members { setup, lab: lab.clone(), machines: Vec::new(), store, bucket, hosts };
        for number in 0..COUNT {
            let mut machine = members.new_machine(number)?;
            machine.mount.start()?;
            members.machines.push(machine);
        }
        let first = members.at_mut(0)?;
        first.has_files = true;
        fs::create_dir(first.dir())?;
        Ok(members)
    }

    /// Prepares a machine with an empty disk, whose daemon is not started yet.
    fn new_machine(&self, number: usize) -> Check<Member> {
        let scratch = Scratch::new(&self.lab.scratch, &format!("m{number}"))?;
        let disk = if self.setup.is_tiny { Some(Image::new(&scratch, ImageKind::Ext4, DISK_MIB)?) } else { None };
        let data = disk.as_ref().map_or(scratch.path(), Image::path).join("data");
        let mut mount = self.lab.mount_on(&data, &scratch)?.in_network(&self.hosts.namespace(number));
        mount = mount.with_arguments(&["--listen", &format!("{}:7420", Hosts::address(number))]);
        if self.setup.is_tiny {
            // Release builds ignore the variable, so the memory limit is the lowest too.
            mount = mount.with_variable("NEXUS_TINY_SIZES", "1").with_arguments(&["--memory", "32M"]);
            mount = mount.with_options("zone_timeout=10");
        }
        if self.setup.has_access(number) {
            mount = self.bucket()?.with_credentials(mount);
        }
        let store = (Some(number) == self.setup.keeper()).then(|| self.store.path().to_owned());
        if store.is_some() {
            let interval = if self.setup.is_tiny { "5s" } else { "1m" };
            mount = mount.with_arguments(&["--store", &self.store_url(), "--store-backup", interval]);
        }
        Ok(Member { mount, store, has_files: false, disk, _scratch: scratch })
    }

    fn store_url(&self) -> String {
        format!("file://{}", self.store.path().display())
    }

    pub fn bucket(&self) -> Check<&Bucket> {
        let Some(bucket) = &self.bucket else { fail!("the zone has no store") };
        Ok(bucket)
    }

    pub fn at(&self, number: usize) -> Check<&Member> {
        let Some(member) = self.machines.get(number) else { fail!("there is no member {number}") };
        Ok(member)
    }

    pub fn at_mut(&mut self, number: usize) -> Check<&mut Member> {
        let Some(member) = self.machines.get_mut(number) else { fail!("there is no member {number}") };
        Ok(member)
    }

    /// The numbers of the machines that have the files.
    pub fn with_files(&self) -> Vec<usize> {
        (0..COUNT).filter(|number| self.machines.get(*number).is_some_and(|member| member.has_files)).collect()
    }

    /// A command for the volume of a machine.
    pub fn command(&self, number: usize, words: &[&str]) -> Check<Tool> {
        let mount = &self.at(number)?.mount;
        Ok(self.program(number)?.args(words).arg("--mount").arg(mount.point()))
    }

    /// The program on a machine, with the time limit of a command.
    pub fn program(&self, number: usize) -> Check<Tool> {
        Ok(self.at(number)?.mount.program_in_network().timeout_s(self.setup.timeout().as_secs()))
    }

    /// Runs a command for the volume of a machine, which must succeed.
    pub fn run(&self, number: usize, words: &[&str]) -> Check<String> {
        self.command(number, words)?.ok().during(format!("`{}` on member {number}", words.join(" ")))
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
        let mut share = self.program(0)?.arg("share").arg(self.at(0)?.dir());
        if let Some(bucket) = &self.bucket {
            // Kept backups would keep every object, and so hide one that is given up too early.
            share = share.args(["--store", &bucket.url(), "--endpoint", &bucket.endpoint(), "--keep-backups", "0"]);
        }
        share.args(["--mode", &self.setup.mode.to_string()]).ok().map(drop)
    }

    pub fn join(&mut self, number: usize) -> Check {
        let invitation = self.run(self.other_than(number)?, &["zone", "invite"])?;
        let mut join = self.program(number)?.args(["join", invitation.trim()]).arg(self.at(number)?.dir());
        if self.setup.has_access(number) {
            join = join.args(["--endpoint", &self.bucket()?.endpoint()]);
        }
        join.ok()?;
        self.at_mut(number)?.has_files = true;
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
        let id = status::zone(&self.at(number)?.mount, ZONE)?.own_member()?.id.clone();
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
        *self.at_mut(number)? = self.new_machine(number)?;
        self.at_mut(number)?.mount.start()
    }

    /// Loses all machines at once, and restores the keeper's volume or the zone from its store.
    pub fn restore(&mut self) -> Check {
        for machine in &mut self.machines {
            machine.mount.kill()?;
        }
        match self.setup.storage {
            Storage::Disks { keeper } => self.restore_volume(keeper),
            Storage::Bucket { .. } => self.restore_zone(),
        }
    }

    fn restore_zone(&mut self) -> Check {
        (0..COUNT).try_for_each(|number| self.renew(number))?;
        let dir = self.at(0)?.dir();
        fs::create_dir(&dir)?;
        let bucket = self.bucket()?;
        self.program(0)?
            .args(["zone", "restore", &bucket.url()])
            .arg(dir)
            .args(["--endpoint", &bucket.endpoint()])
            .ok()?;
        self.at_mut(0)?.has_files = true;
        Ok(())
    }

    fn restore_volume(&mut self, keeper: usize) -> Check {
        for number in (0..COUNT).filter(|number| *number != keeper) {
            self.renew(number)?;
        }
        *self.at_mut(keeper)? = self.new_machine(keeper)?;
        let restore = self.program(keeper)?.args(["restore", &self.store_url(), "--data"]);
        restore.arg(self.at(keeper)?.mount.data()).ok()?;
        self.at_mut(keeper)?.has_files = true;
        self.start_again(keeper)
    }

    /// Unmounts a machine's volume.
    pub fn stop(&mut self, number: usize) -> Check {
        self.program(number)?.arg("umount").arg(self.at(number)?.mount.point()).ok()?;
        self.at_mut(number)?.mount.ended()
    }

    /// Starts a member's daemon, and waits until the zone is mounted, but not until it has caught up.
    pub fn start_again(&mut self, number: usize) -> Check {
        self.at_mut(number)?.mount.start()?;
        let dir = self.at(number)?.dir();
        wait_until("the zone is mounted", self.setup.timeout(), || is_mount_point(&dir))
    }

    /// Drops all packets between one machine and the others, or none.
    pub fn cut_off(&mut self, number: Option<usize>) -> Check {
        let mut cuts = BTreeSet::new();
        if let Some(number) = number {
            for other in (0..COUNT).filter(|other| *other != number) {
                cuts.extend([(number, other), (other, number)]);
            }
        }
        self.hosts.set(cuts, BTreeSet::new())
    }

    /// Unmounts all machines, runs fsck on each, and checks their logs.
    pub fn finish(&mut self) -> Check {
        for number in 0..COUNT {
            self.stop(number)?;
            let mount = &self.at(number)?.mount;
            let fsck = self.program(number)?.args(["fsck", "--deep"]).arg(mount.data());
            fsck.ok().during(format!("fsck of member {number}"))?;
            ensure!(!mount.log()?.contains("panicked"), "member {number} has panicked");
        }
        Ok(())
    }

    /// Prints the end of each daemon's log.
    pub fn print_logs(&self) {
        for (number, machine) in self.machines.iter().enumerate() {
            println!("    the end of the log of member {number}:");
            let log = machine.mount.log().unwrap_or_default();
            for line in log.lines().skip(log.lines().count().saturating_sub(LOG_LINES)) {
                println!("      {line}");
            }
        }
    }
}

impl Member {
    /// The zone's directory.
    pub fn dir(&self) -> PathBuf {
        self.mount.point().join(ZONE)
    }

    pub fn signal(&self, which: Signal) -> Check {
        signal(self.mount.pid()?, which)
    }

    /// The errors and warnings in its `status`.
    pub fn conditions(&self) -> Check<Vec<Condition>> {
        let status = status::volume(&self.mount)?;
        let Some(conditions) = status.pointer("/health/conditions").and_then(Value::as_array) else {
            fail!("the daemon reports no health: {status}")
        };
        let text = |condition: &Value, key| condition.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        Ok(conditions.iter().map(|one| Condition { kind: text(one, "kind"), message: text(one, "message") }).collect())
    }

    /// Deletes the changes that the zone has rejected, which `status` must have reported. Returns the kept files.
    pub fn take_rejected(&self) -> Check<Vec<Vec<u8>>> {
        let directory = self.mount.data().join("zones/rejected");
        let mut files = Vec::new();
        if !directory.exists() {
            return Ok(files);
        }
        for rejection in fs::read_dir(directory)? {
            let rejection = rejection?.path();
            let conditions = self.conditions()?;
            let is_reported = conditions.iter().any(|condition| condition.kind == "zone_changes_rejected");
            ensure!(is_reported, "status is silent about {}: {conditions:?}", rejection.display());
            for file in fs::read_dir(&rejection)? {
                files.push(fs::read(file?.path())?);
            }
            fs::remove_dir_all(rejection)?;
        }
        Ok(files)
    }

    /// Takes all free space of its disk.
    pub fn fill_disk(&self) -> Check {
        let mut ballast = File::create(self.ballast()?)?;
        // ext4 keeps what it has allocated when this fails, and the writes take the rest.
        let _ = rustix::fs::fallocate(&ballast, FallocateFlags::KEEP_SIZE, 1 << 30, DISK_MIB << 20);
        while ballast.write_all(&[0; 4096]).is_ok() {}
        Ok(())
    }

    pub fn free_disk(&self) -> Check {
        Ok(fs::remove_file(self.ballast()?)?)
    }

    fn ballast(&self) -> Check<PathBuf> {
        let Some(disk) = &self.disk else { fail!("this machine has no disk of its own") };
        Ok(disk.path().join("ballast"))
    }
}
