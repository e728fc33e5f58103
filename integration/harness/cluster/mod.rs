//! A zone of several daemons, on one host or in separate network namespaces, with fault injection.

mod node;

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::failure::{Check, During, ensure, fail};
use crate::hosts::Hosts;
use crate::lab::Lab;
use crate::mount::Mount;
use crate::s3::Server;
use crate::scratch::Image;
use crate::tool::{Tool, wait_until};

pub use node::{Machine, Node, PORT};

/// A file in the zone's root. It distinguishes the mounted zone from the empty directory underneath.
pub const MARKER: &str = "marker";
/// The number of lines of each daemon's log that a failure prints.
const LOG_LINES: usize = 25;
/// How long a zone may take to be mounted again, to elect a leader or to become quiescent.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A fault that can be injected. The numbers are node indexes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// A partition between two nodes, in both directions.
    Cut(usize, usize),
    /// The second node receives nothing from the first.
    CutOneWay(usize, usize),
    /// The node's network link is down.
    Unplugged(usize),
    /// The node's daemon is suspended with SIGSTOP.
    Suspended(usize),
    /// The node's daemon is killed, and restarted when the fault ends.
    Killed(usize),
}

/// The start or end of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Event {
    /// The time since the start of the run.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
    /// `true` if the fault starts, `false` if it ends.
    pub begins: bool,
}

/// The daemons of one zone.
pub struct Cluster {
    /// The nodes. A case may add, remove and replace them.
    pub nodes: Vec<Node>,
    /// The number of witnesses, which are the last nodes.
    witnesses: usize,
    /// Whether the zone contains [`MARKER`].
    has_marker: bool,
    faults: Mutex<Vec<Fault>>,
    // Dropped last: the daemons must exit before their namespaces are removed.
    hosts: Mutex<Option<Hosts>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cluster {
    /// Starts a zone of `count` members on loopback. It contains a file `before` that predates the share.
    pub fn new(lab: &Lab, count: usize) -> Check<Cluster> {
        Cluster::customised(lab, count, |mount| mount)
    }

    /// Starts a zone as [`Cluster::new`] does, whose daemons have the settings that `configure` adds.
    pub fn customised(lab: &Lab, count: usize, configure: impl Fn(Mount) -> Mount) -> Check<Cluster> {
        let cluster = Cluster::start(lab, count, |_| Machine::default(), configure)?;
        let first = cluster.at(0)?;
        fs::create_dir(&first.zone)?;
        fs::write(first.path("before"), "from before")?;
        // This makes Linux cache the listing of the directory that the zone replaces.
        ensure!(fs::read_dir(&first.zone)?.count() == 1, "the new directory has other files");
        cluster.form(&[], &[])
    }

    /// Forms a zone of running nodes. The first shares its directory with `flags`.
    pub fn of(nodes: Vec<Node>, flags: &[&str]) -> Check<Cluster> {
        Cluster::from(nodes).form(flags, &[])
    }

    /// Starts a zone of full members and witnesses, each in its own network namespace and mounted with `options`.
    pub fn on_hosts(lab: &Lab, size: (usize, usize), options: &str) -> Check<Cluster> {
        Cluster::on_hosts_with(lab, size, |mount| mount.with_options(options))
    }

    /// Starts a zone as [`Cluster::on_hosts`] does, whose daemons have the settings that `configure` adds.
    pub fn on_hosts_with(
        lab: &Lab,
        (with_files, witnesses): (usize, usize),
        configure: impl Fn(Mount) -> Mount,
    ) -> Check<Cluster> {
        let count = with_files + witnesses;
        let hosts = Hosts::new(count)?;
        let mut cluster = Cluster::start(lab, count, |number| Machine::host(&hosts, number), configure)?;
        cluster.witnesses = witnesses;
        cluster.with_hosts(hosts).with_marker()?.form(&[], &[])
    }

    /// Starts a zone of `reachable` members and of others that are each behind NAT, all mounted with `options`.
    pub fn with_nat(lab: &Lab, reachable: usize, behind_nat: usize, options: &str) -> Check<Cluster> {
        let count = reachable + behind_nat;
        let hosts = Hosts::new(count)?;
        for host in reachable..count {
            hosts.move_behind_nat(host)?;
        }
        let machine = |number| Machine::roaming(&hosts, number);
        let cluster = Cluster::start(lab, count, machine, |mount| mount.with_options(options))?;
        cluster.with_hosts(hosts).with_marker()?.form(&[], &[])
    }

    /// Starts a zone of `count` members on loopback, mounted with `options`.
    pub fn on_this_host(lab: &Lab, count: usize, options: &str) -> Check<Cluster> {
        Cluster::on_disks(lab, count, options, |_| None)
    }

    /// Starts a zone on loopback. A node for which `disk` returns a size in MiB keeps its data directory on a disk
    /// image of that size.
    pub fn on_disks(lab: &Lab, count: usize, options: &str, disk: impl Fn(usize) -> Option<u64>) -> Check<Cluster> {
        let machine = |number| Machine { disk_mib: disk(number), ..Machine::default() };
        let configure = |mount: Mount| if options.is_empty() { mount } else { mount.with_options(options) };
        Cluster::start(lab, count, machine, configure)?.with_marker()?.form(&[], &[])
    }

    /// Starts a zone on loopback that has its store in `server`. `configure` adds the settings of its daemons.
    pub(crate) fn with_store(
        lab: &Lab,
        count: usize,
        server: &Server,
        configure: impl Fn(Mount) -> Mount,
    ) -> Check<Cluster> {
        let cluster = Cluster::start(lab, count, |_| Machine::default(), |mount| server.credentials(configure(mount)))?;
        // Kept backups would keep every object, and so hide one that is given up too early.
        let store = ["--store", &server.url("zone"), "--keep-backups", "0"];
        cluster.with_marker()?.form(&store, &["--endpoint", &server.endpoint()])
    }

    /// Starts daemons that are not yet members of a zone.
    fn start(
        lab: &Lab,
        count: usize,
        machine: impl Fn(usize) -> Machine,
        configure: impl Fn(Mount) -> Mount,
    ) -> Check<Cluster> {
        let mut nodes = Vec::new();
        for number in 0..count {
            nodes.push(Node::on(lab, &format!("n{number}"), machine(number), &configure)?);
        }
        Ok(Cluster::from(nodes))
    }

    /// Takes over the hosts that the nodes run on, so that faults can partition them.
    pub fn with_hosts(mut self, hosts: Hosts) -> Cluster {
        self.hosts = Mutex::new(Some(hosts));
        self
    }

    fn with_marker(mut self) -> Check<Cluster> {
        fs::create_dir(self.zone(0))?;
        fs::write(self.zone(0).join(MARKER), "here")?;
        self.has_marker = true;
        Ok(self)
    }

    /// The first node shares its directory, and the others join. `common_flags` are for both commands.
    pub fn form(self, share_flags: &[&str], common_flags: &[&str]) -> Check<Cluster> {
        let mut newest = self.at(0)?;
        fs::create_dir_all(&newest.zone)?;
        let first_invitation = newest.share().args(share_flags).args(common_flags).ok()?;
        for (number, node) in self.nodes.iter().enumerate().skip(1) {
            let join = if number < self.with_files() {
                // The newest member invites, which shows that followers can.
                let invitation = if number == 1 { first_invitation.clone() } else { newest.invite()? };
                newest = node;
                node.join(&invitation)
            } else {
                let invitation = self.zone_tool(0, &["invite", "zone", "--witness"]).ok()?;
                node.on_volume(&["join", invitation.trim(), "--witness"])
            };
            join.args(common_flags).ok().during(format!("node {number} joins"))?;
        }
        Ok(self)
    }

    /// The node with this index.
    pub fn at(&self, number: usize) -> Check<&Node> {
        let Some(node) = self.nodes.get(number) else { fail!("there is no node {number}") };
        Ok(node)
    }

    /// The node with this index, to stop, start or replace it.
    pub fn at_mut(&mut self, number: usize) -> Check<&mut Node> {
        let Some(node) = self.nodes.get_mut(number) else { fail!("there is no node {number}") };
        Ok(node)
    }

    /// The number of full members. They have the lowest indexes.
    pub fn with_files(&self) -> usize {
        self.nodes.len() - self.witnesses
    }

    /// The number of nodes, witnesses included.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The zone's directory on a node.
    pub fn zone(&self, number: usize) -> PathBuf {
        self.nodes.get(number).map(|node| node.zone.clone()).unwrap_or_default()
    }

    fn zone_tool(&self, number: usize, arguments: &[&str]) -> Tool {
        self.command(number, &[&["zone"], arguments].concat())
    }

    /// A command to a node's daemon. Further arguments follow its `--mount`.
    pub fn command(&self, number: usize, words: &[&str]) -> Tool {
        match self.nodes.get(number) {
            Some(node) => node.on_volume(words),
            None => Tool::new("false"),
        }
    }

    /// Makes the zone eventual, and waits until every full member can go offline.
    pub fn make_eventual(&self) -> Check {
        self.zone_tool(0, &["mode", "zone", "eventual"]).ok()?;
        self.sync()
    }

    /// Waits until every full member is online, and has merged its changes.
    pub fn sync(&self) -> Check {
        let sync = |number| self.zone_tool(number, &["sync", "zone", "--wait", "--timeout", "120s"]).ok().map(drop);
        (0..self.with_files()).try_for_each(sync)
    }

    /// Applies each event at its time, and returns once `length` has elapsed.
    pub fn play(&self, events: &[Event], length: Duration) -> Check {
        let start_time = Instant::now();
        for event in events {
            std::thread::sleep(event.at.saturating_sub(start_time.elapsed()));
            self.change(*event)?;
        }
        std::thread::sleep(length.saturating_sub(start_time.elapsed()));
        Ok(())
    }

    fn change(&self, event: Event) -> Check {
        {
            let mut faults = lock(&self.faults);
            match faults.iter().position(|fault| *fault == event.fault) {
                _ if event.begins => faults.push(event.fault),
                Some(index) => drop(faults.remove(index)),
                None => return Ok(()),
            }
        }
        match event.fault {
            Fault::Cut(..) | Fault::CutOneWay(..) | Fault::Unplugged(_) => self.cut(),
            Fault::Suspended(number) => self.at(number)?.signal(if event.begins { Signal::STOP } else { Signal::CONT }),
            Fault::Killed(number) if event.begins => self.at(number)?.mount.kill_shared(),
            Fault::Killed(number) => self.at(number)?.mount.start_shared(),
        }
    }

    /// Partitions a node from all others, until [`Cluster::heal`].
    pub fn isolate(&self, number: usize) -> Check {
        let others = (0..self.node_count()).filter(|other| *other != number);
        lock(&self.faults).extend(others.map(|other| Fault::Cut(number, other)));
        self.cut()
    }

    /// Calls `act` with the hosts that the nodes run on.
    pub fn network<T>(&self, act: impl FnOnce(&mut Hosts) -> Check<T>) -> Check<T> {
        match &mut *lock(&self.hosts) {
            Some(hosts) => act(hosts),
            None => fail!("these nodes have no network namespaces"),
        }
    }

    /// Makes the network match the active faults.
    fn cut(&self) -> Check {
        let (mut cuts, mut unplugged) = (BTreeSet::new(), BTreeSet::new());
        for fault in lock(&self.faults).iter() {
            match *fault {
                Fault::Cut(a, b) => cuts.extend([(a, b), (b, a)]),
                Fault::CutOneWay(a, b) => drop(cuts.insert((a, b))),
                Fault::Unplugged(number) => drop(unplugged.insert(number)),
                Fault::Suspended(_) | Fault::Killed(_) => {}
            }
        }
        self.network(|hosts| hosts.set(cuts, unplugged))
    }

    /// Ends all active faults and waits until the zone is mounted on every full member.
    pub fn heal(&self) -> Check {
        let faults = std::mem::take(&mut *lock(&self.faults));
        if !faults.is_empty() {
            self.cut()?;
        }
        for fault in faults {
            match fault {
                Fault::Suspended(number) => self.at(number)?.signal(Signal::CONT)?,
                Fault::Killed(number) => self.at(number)?.mount.start_shared()?,
                Fault::Cut(..) | Fault::CutOneWay(..) | Fault::Unplugged(_) => {}
            }
        }
        (0..self.with_files()).try_for_each(|number| self.mounted(number))
    }

    /// Waits until the zone is mounted on a node.
    fn mounted(&self, number: usize) -> Check {
        if !self.has_marker {
            return self.at(number)?.await_mount();
        }
        let marker = self.zone(number).join(MARKER);
        wait_until("the zone is mounted at a node", TIMEOUT, || Ok(marker.exists()))
    }

    /// Restarts a node's daemon, after SIGKILL if `kill` is set and after a clean unmount otherwise.
    pub fn restart(&self, number: usize, kill: bool) -> Check {
        let mount = &self.at(number)?.mount;
        if kill {
            mount.kill_shared()?;
        } else {
            mount.program().arg("umount").arg(mount.point()).ok()?;
            mount.ended_shared()?;
            mount.fsck()?;
        }
        mount.start_shared()?;
        self.mounted(number)
    }

    /// The mount point of a node's disk image.
    pub fn disk(&self, number: usize) -> PathBuf {
        self.image(number).map(|disk| disk.path().to_owned()).unwrap_or_default()
    }

    fn image(&self, number: usize) -> Option<&Image> {
        self.nodes.get(number).and_then(|node| node.disk.as_ref())
    }

    /// Crashes a node. Its disk image, if it has one, loses power before the daemon dies, so the disk may still
    /// acknowledge writes that it loses.
    pub fn fail(&self, number: usize) -> Check {
        self.image(number).map_or(Ok(()), Image::cut_power)?;
        self.at(number)?.mount.kill_shared()
    }

    /// Crashes all nodes at the same moment, and cuts the power of their disks.
    pub fn fail_all(&self) -> Check {
        let all = || 0..self.node_count();
        all().try_for_each(|number| self.at(number)?.signal(Signal::STOP))?;
        all().try_for_each(|number| self.fail(number))
    }

    /// Restarts crashed nodes.
    pub fn recover(&self, numbers: Range<usize>) -> Check {
        for number in numbers.clone() {
            self.image(number).map_or(Ok(()), Image::restore_power)?;
            self.at(number)?.mount.start_shared()?;
        }
        numbers.into_iter().try_for_each(|number| self.mounted(number))
    }

    /// Waits until the text of `zone status` on a node contains `words`.
    pub fn await_status_text(&self, number: usize, words: &str) -> Check {
        wait_until(&format!("node {number} reports {words}"), TIMEOUT, || {
            Ok(self.zone_tool(number, &["status", "zone"]).ok()?.contains(words))
        })
    }

    /// Waits until new members have finished their first checks, each of which would recall a write delegation.
    pub fn await_quiescence(&self) -> Check {
        wait_until("the zone is quiescent", TIMEOUT, || Ok(self.at(0)?.status()?.resting))
    }

    /// Waits until a node leads, and returns its index.
    pub fn leader(&self) -> Check<usize> {
        let mut found = None;
        wait_until("there is a leader", TIMEOUT, || {
            for (number, node) in self.nodes.iter().enumerate() {
                if node.leads()? {
                    found = Some(number);
                }
            }
            Ok(found.is_some())
        })?;
        let Some(leader) = found else { fail!("there is no leader") };
        Ok(leader)
    }

    /// Waits until all full members have the same state digest.
    pub fn agree(&self, timeout: Duration) -> Check {
        await_agreement(timeout, || self.nodes.iter().take(self.with_files()).map(Node::digest).collect())
    }

    /// Unmounts all nodes in reverse order, runs fsck on each, and checks their logs.
    pub fn finish(mut self) -> Check {
        self.shut_down()
    }

    /// Does the work of [`Cluster::finish`], but keeps the nodes, so that a failure can print their logs.
    pub fn shut_down(&mut self) -> Check {
        for (number, node) in self.nodes.iter_mut().enumerate().rev() {
            node.finish().during(format!("node {number}"))?;
        }
        Ok(())
    }

    /// The last lines of each daemon's log.
    pub fn log_tail(&self) -> String {
        let mut text = String::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let log = node.mount.log().unwrap_or_default();
            let lines: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(LOG_LINES)).collect();
            text += &format!("      {number}: {}\n", lines.join("\n         "));
        }
        text
    }
}

impl From<Vec<Node>> for Cluster {
    /// Takes nodes as they are, without sharing or joining.
    fn from(nodes: Vec<Node>) -> Cluster {
        Cluster { nodes, witnesses: 0, has_marker: false, faults: Mutex::default(), hosts: Mutex::default() }
    }
}

/// Waits until the members' state digests, which `digests` reads, are all the same.
pub fn await_agreement(timeout: Duration, digests: impl Fn() -> Check<Vec<String>>) -> Check {
    let mut last = Vec::new();
    wait_until("all members have the same state", timeout, || {
        last = digests()?;
        Ok(last.iter().all(|digest| Some(digest) == last.first()))
    })
    .during(format!("{last:?}"))
}
