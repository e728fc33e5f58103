//! A zone of several daemons, on one host or in separate network namespaces, with fault injection.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::failure::{Check, During, ensure, fail};
use crate::hosts::Hosts;
use crate::lab::Lab;
use crate::mount::{Mount, signal};
use crate::ports;
use crate::s3::Server;
use crate::scratch::{Image, ImageKind, Scratch};
use crate::tool::{Tool, wait_until};

/// A file in the zone's root. It distinguishes the mounted zone from the empty directory underneath.
pub const MARKER: &str = "marker";
/// The port of daemons that have their own network namespace.
const PORT: u16 = 7420;
/// How long a zone may take to be mounted again.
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
    nodes: Vec<Node>,
    /// The number of full members. The remaining nodes are witnesses.
    with_files: usize,
    faults: Mutex<Vec<Fault>>,
    // Dropped last: the daemons must exit before their namespaces are removed.
    hosts: Mutex<Option<Hosts>>,
}

struct Node {
    mount: Mutex<Mount>,
    point: PathBuf,
    log: PathBuf,
    // Dropped after the mount, and before the directory that holds its image.
    disk: Option<Image>,
    _scratch: Scratch,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cluster {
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
        let address = |number| Ok(format!("{}:{PORT}", Hosts::address(number)));
        let on_host = |mount: Mount, number| configure(mount).in_network(&hosts.namespace(number));
        let nodes = start(lab, count, address, on_host, |_| None)?;
        Cluster::of(nodes, with_files, Some(hosts), None)
    }

    /// Starts a zone of `count` members on loopback, mounted with `options`.
    pub fn on_this_host(lab: &Lab, count: usize, options: &str) -> Check<Cluster> {
        Cluster::on_disks(lab, count, options, |_| None)
    }

    /// Starts a zone on loopback. A node for which `disk` returns a size in MiB keeps its data directory on a disk
    /// image of that size.
    pub fn on_disks(lab: &Lab, count: usize, options: &str, disk: impl Fn(usize) -> Option<u64>) -> Check<Cluster> {
        let with = |mount: Mount, _| if options.is_empty() { mount } else { mount.with_options(options) };
        Cluster::of(start(lab, count, |_| ports::address(), with, disk)?, count, None, None)
    }

    /// Starts a zone on loopback that has its store in `server`. `configure` adds the settings of its daemons.
    pub fn with_store(lab: &Lab, count: usize, server: &Server, configure: impl Fn(Mount) -> Mount) -> Check<Cluster> {
        let with = |mount: Mount, _| server.credentials(configure(mount));
        Cluster::of(start(lab, count, |_| ports::address(), with, |_| None)?, count, None, Some(server))
    }

    fn of(nodes: Vec<Node>, with_files: usize, hosts: Option<Hosts>, store: Option<&Server>) -> Check<Cluster> {
        let cluster = Cluster { nodes, with_files, faults: Mutex::default(), hosts: Mutex::new(hosts) };
        let mut invite = String::new();
        for (number, node) in cluster.nodes.iter().enumerate() {
            let zone = cluster.zone(number);
            if number == 0 {
                fs::create_dir(&zone)?;
                fs::write(zone.join(MARKER), "here")?;
                let mut share = node.program().arg("share").arg(&zone);
                if let Some(server) = store {
                    // Kept backups would keep every object, and so hide one that is given up too early.
                    share = share.args([
                        "--store",
                        &server.url("zone"),
                        "--endpoint",
                        &server.endpoint(),
                        "--keep-backups",
                        "0",
                    ]);
                }
                invite = share.ok()?;
                continue;
            }
            let is_witness = number >= with_files;
            if number > 1 {
                let kind: &[&str] = if is_witness { &["--witness"] } else { &[] };
                invite = cluster.zone_tool(0, &[&["invite", "zone"][..], kind].concat()).ok()?;
            }
            let mut join = node.program().arg("join").arg(invite.trim());
            if let Some(server) = store {
                join = join.args(["--endpoint", &server.endpoint()]);
            }
            let join = match is_witness {
                true => join.args(["--witness", "--mount"]).arg(&node.point),
                false => join.arg(&zone),
            };
            join.ok().during(format!("node {number} joins"))?;
        }
        Ok(cluster)
    }

    /// The number of full members. They have the lowest indexes.
    pub fn with_files(&self) -> usize {
        self.with_files
    }

    /// The number of nodes, witnesses included.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The zone's directory on a node.
    pub fn zone(&self, number: usize) -> PathBuf {
        self.nodes.get(number).map(|node| node.point.join("zone")).unwrap_or_default()
    }

    fn zone_tool(&self, number: usize, arguments: &[&str]) -> Tool {
        self.command(number, &[&["zone"], arguments].concat())
    }

    /// A command to a node's daemon. Further arguments follow its `--mount`.
    pub fn command(&self, number: usize, words: &[&str]) -> Tool {
        match self.nodes.get(number) {
            Some(node) => node.program().args(words).arg("--mount").arg(&node.point),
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
        (0..self.with_files).try_for_each(sync)
    }

    /// Starts a fault, which lasts until [`Cluster::heal`].
    pub fn inject(&self, fault: Fault) -> Check {
        self.change(Event { at: Duration::ZERO, fault, begins: true })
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
            Fault::Suspended(number) => {
                self.with(number, |mount| signal(mount.pid()?, if event.begins { Signal::STOP } else { Signal::CONT }))
            }
            Fault::Killed(number) => self.with(number, |mount| if event.begins { mount.kill() } else { mount.start() }),
        }
    }

    fn with(&self, number: usize, act: impl FnOnce(&mut Mount) -> Check) -> Check {
        self.nodes.get(number).map_or(Ok(()), |node| act(&mut lock(&node.mount)))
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
        match &mut *lock(&self.hosts) {
            Some(hosts) => hosts.set(cuts, unplugged),
            None => fail!("these nodes have no network namespaces to partition"),
        }
    }

    /// Ends all active faults and waits until the zone is mounted on every full member.
    pub fn heal(&self) -> Check {
        let faults = std::mem::take(&mut *lock(&self.faults));
        if !faults.is_empty() {
            self.cut()?;
        }
        for fault in faults {
            match fault {
                Fault::Suspended(number) => self.with(number, |mount| signal(mount.pid()?, Signal::CONT))?,
                Fault::Killed(number) => self.with(number, Mount::start)?,
                Fault::Cut(..) | Fault::CutOneWay(..) | Fault::Unplugged(_) => {}
            }
        }
        (0..self.with_files).try_for_each(|number| self.mounted(number))
    }

    /// Waits until the zone is mounted on a node.
    fn mounted(&self, number: usize) -> Check {
        let marker = self.zone(number).join(MARKER);
        wait_until("the zone is mounted at a node", TIMEOUT, || Ok(marker.exists()))
    }

    /// Restarts a node's daemon, after SIGKILL if `kill` is set and after a clean unmount otherwise.
    pub fn restart(&self, number: usize, kill: bool) -> Check {
        self.with(number, |mount| {
            if kill {
                mount.kill()?;
            } else {
                mount.program().arg("umount").arg(mount.point()).ok()?;
                mount.ended()?;
                mount.fsck()?;
            }
            mount.start()
        })?;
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
        self.with(number, Mount::kill)
    }

    /// Crashes all nodes at the same moment, and cuts the power of their disks.
    pub fn fail_all(&self) -> Check {
        let all = || 0..self.node_count();
        all().try_for_each(|number| self.with(number, |mount| signal(mount.pid()?, Signal::STOP)))?;
        all().try_for_each(|number| self.fail(number))
    }

    /// Restarts crashed nodes.
    pub fn recover(&self, numbers: Range<usize>) -> Check {
        for number in numbers.clone() {
            self.image(number).map_or(Ok(()), Image::restore_power)?;
            self.with(number, Mount::start)?;
        }
        numbers.into_iter().try_for_each(|number| self.mounted(number))
    }

    /// Waits until the text of `zone status` on a node contains `words`.
    pub fn await_status_text(&self, number: usize, words: &str) -> Check {
        wait_until(&format!("node {number} reports {words}"), TIMEOUT, || {
            Ok(self.zone_tool(number, &["status", "zone"]).ok()?.contains(words))
        })
    }

    /// Waits until all full members have the same state digest.
    pub fn agree(&self, timeout: Duration) -> Check {
        let mut last = Vec::new();
        wait_until("all nodes have the same state", timeout, || {
            let digest = |number| self.zone_tool(number, &["digest", "zone"]).ok();
            last = (0..self.with_files).map(digest).collect::<Check<_>>()?;
            Ok(last.iter().all(|digest| Some(digest) == last.first()))
        })
        .during(format!("{last:?}"))
    }

    /// Unmounts all nodes, runs fsck on each, and checks their logs.
    pub fn finish(self) -> Check {
        for node in self.nodes.iter().rev() {
            let mut mount = lock(&node.mount);
            mount.program().arg("umount").arg(&node.point).ok()?;
            mount.ended()?;
            mount.fsck()?;
            let output = fs::read_to_string(&node.log)?;
            let bad = output.lines().find(|line| line.contains("panicked") || line.contains("takes no more part"));
            ensure!(bad.is_none(), "a daemon logged: {}", bad.unwrap_or_default());
        }
        Ok(())
    }

    /// The last lines of each daemon's log.
    pub fn log_tail(&self) -> String {
        let words = |(number, node): (usize, &Node)| format!("      {number}: {}\n", tail(&node.log));
        self.nodes.iter().enumerate().map(words).collect()
    }
}

/// Starts daemons that are not yet members of a zone.
fn start(
    lab: &Lab,
    count: usize,
    address: impl Fn(usize) -> Check<String>,
    with: impl Fn(Mount, usize) -> Mount,
    disk: impl Fn(usize) -> Option<u64>,
) -> Check<Vec<Node>> {
    let mut nodes = Vec::new();
    for number in 0..count {
        let scratch = Scratch::new(&lab.scratch, &format!("n{number}"))?;
        let disk = disk(number).map(|megabytes| Image::new(&scratch, ImageKind::Ext4, megabytes)).transpose()?;
        let dir = disk.as_ref().map_or(scratch.path(), Image::path).join("data");
        let mount = lab.mount_on(&dir, &scratch)?;
        let mut mount = with(mount.with_arguments(&["--listen", &address(number)?]), number);
        mount.start()?;
        nodes.push(Node::new(mount, disk, scratch));
    }
    Ok(nodes)
}

fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines.iter().skip(lines.len().saturating_sub(15)).copied().collect::<Vec<_>>().join("\n         ")
}

impl Node {
    fn new(mount: Mount, disk: Option<Image>, scratch: Scratch) -> Node {
        let (point, log) = (mount.point().to_owned(), scratch.path().join("daemon.log"));
        Node { mount: Mutex::new(mount), point, log, disk, _scratch: scratch }
    }

    fn program(&self) -> Tool {
        lock(&self.mount).program()
    }
}
