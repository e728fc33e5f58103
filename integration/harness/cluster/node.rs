//! One daemon of a cluster, with its own directory and address, and the commands that an operator runs on it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use super::TIMEOUT;
use crate::failure::{Check, During, ensure, fail};
use crate::hosts::Hosts;
use crate::lab::Lab;
use crate::mount::{Mount, is_mount_point, signal};
use crate::ports;
use crate::scratch::{Image, ImageKind, Scratch};
use crate::status::{self, Zone, ZoneList};
use crate::tool::{Tool, wait_until};

/// The port of daemons that have their own network namespace.
pub const PORT: u16 = 7420;

/// What a node runs on. The default is a free port on loopback, and a directory in the lab's scratch space.
#[derive(Clone, Default)]
pub struct Machine {
    /// The address that the daemon listens on.
    pub address: Option<String>,
    /// The daemon's network namespace.
    pub network: Option<PathBuf>,
    /// The size of a disk image for the data directory.
    pub disk_mib: Option<u64>,
    /// How long a command may take, and how long the zone may take to be mounted again.
    pub timeout: Option<Duration>,
}

/// A daemon with its mount.
pub struct Node {
    /// The mount of its volume.
    pub mount: Mount,
    /// The zone's directory.
    pub zone: PathBuf,
    timeout: Option<Duration>,
    // Dropped after the mount, and before the directory that holds its image.
    pub(super) disk: Option<Image>,
    _scratch: Scratch,
}

impl Machine {
    /// One of `hosts`.
    pub fn host(hosts: &Hosts, number: usize) -> Machine {
        let address = format!("{}:{PORT}", Hosts::address(number));
        Machine { address: Some(address), network: Some(hosts.namespace(number)), ..Machine::default() }
    }

    /// One of `hosts` whose address may change, as it does behind NAT.
    pub fn roaming(hosts: &Hosts, number: usize) -> Machine {
        Machine { address: Some(format!("0.0.0.0:{PORT}")), ..Machine::host(hosts, number) }
    }
}

impl Node {
    /// Starts a daemon on loopback. It is not yet a member of a zone.
    pub fn new(lab: &Lab, name: &str) -> Check<Node> {
        Node::customised(lab, name, |mount| mount)
    }

    /// Starts a daemon on loopback, with an additional environment variable.
    pub fn with_variable(lab: &Lab, name: &str, (key, value): (&str, &str)) -> Check<Node> {
        Node::customised(lab, name, |mount| mount.with_variable(key, value))
    }

    /// Starts a daemon on loopback, with the settings that `configure` adds.
    pub fn customised(lab: &Lab, name: &str, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        Node::on(lab, name, Machine::default(), configure)
    }

    /// Starts a daemon that listens on `address`.
    pub fn at_address(lab: &Lab, name: &str, address: &str, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        Node::on(lab, name, Machine { address: Some(address.to_owned()), ..Machine::default() }, configure)
    }

    /// Starts a daemon on `machine`.
    pub fn on(lab: &Lab, name: &str, machine: Machine, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        let mut node = Node::prepare(lab, name, machine, configure)?;
        node.mount.start()?;
        Ok(node)
    }

    /// Prepares a node with an empty disk, without starting its daemon.
    pub fn prepare(lab: &Lab, name: &str, machine: Machine, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        let scratch = Scratch::new(&lab.scratch, name)?;
        let disk = machine.disk_mib.map(|size| Image::new(&scratch, ImageKind::Ext4, size)).transpose()?;
        let data = disk.as_ref().map_or(scratch.path(), Image::path).join("data");
        let address = match machine.address {
            Some(address) => address,
            None => ports::address()?,
        };
        let mut mount = lab.mount_on(&data, &scratch)?.with_arguments(&["--listen", &address]);
        if let Some(namespace) = &machine.network {
            mount = mount.in_network(namespace);
        }
        let zone = mount.point().join("zone");
        Ok(Node { mount: configure(mount), zone, timeout: machine.timeout, disk, _scratch: scratch })
    }

    /// The program under test, on this node's machine.
    pub fn program(&self) -> Tool {
        self.limited(self.mount.program_in_network())
    }

    fn limited(&self, tool: Tool) -> Tool {
        match self.timeout {
            Some(timeout) => tool.timeout_s(timeout.as_secs()),
            None => tool,
        }
    }

    /// A command for this node's volume. Further arguments follow its `--mount`.
    pub fn on_volume(&self, words: &[&str]) -> Tool {
        self.program().args(words).arg("--mount").arg(self.mount.point())
    }

    /// A `zone` subcommand for this node's volume.
    pub fn zone(&self, arguments: &[&str]) -> Tool {
        self.on_volume(&[&["zone"], arguments].concat())
    }

    /// The command that turns the directory into a zone, and prints an invitation.
    pub fn share(&self) -> Tool {
        self.limited(self.mount.share(&self.zone))
    }

    /// Creates an invitation to the zone.
    pub fn invite(&self) -> Check<String> {
        self.zone(&["invite", "zone"]).ok()
    }

    /// The command that makes this node a full member.
    pub fn join(&self, invitation: &str) -> Tool {
        self.limited(self.mount.join(invitation, &self.zone))
    }

    /// A command whose words are separated by spaces, run in the volume's root, so that `zone` names the zone.
    pub fn command(&self, line: &str) -> Tool {
        self.program().args(line.split_whitespace()).within(self.mount.point())
    }

    /// Runs a command, and returns its output.
    pub fn ok(&self, line: &str) -> Check<String> {
        self.command(line).ok().during(line)
    }

    /// Checks that a command fails, and that its error contains `message`.
    pub fn refuses(&self, line: &str, message: &str) -> Check {
        let ended = self.command(line).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{line}: expected {message:?}, got {ended:?}");
        Ok(())
    }

    /// A path in the zone.
    pub fn path(&self, name: &str) -> PathBuf {
        self.zone.join(name)
    }

    /// The digest of the zone's state, followed by the log index that it covers.
    pub fn digest(&self) -> Check<String> {
        Ok(self.zone(&["digest", "zone"]).ok()?.trim().to_owned())
    }

    /// This node's member id.
    pub fn member(&self) -> Check<String> {
        Ok(self.status()?.own_member()?.id.clone())
    }

    /// This node's view of the zone called `zone`.
    pub fn status(&self) -> Check<Zone> {
        status::zone(&self.mount, "zone")
    }

    /// The zones of this node's volume, except those in the trash.
    pub fn zones(&self) -> Check<ZoneList> {
        status::zones(&self.mount)
    }

    /// Whether the zone called `name` is in this node's trash.
    pub fn has_in_trash(&self, name: &str) -> Check<bool> {
        Ok(status::trash(&self.mount)?.get(name).is_some())
    }

    /// Whether this node is the leader of any of its zones.
    pub fn leads(&self) -> Check<bool> {
        Ok(self.zones()?.zones.iter().any(|zone| zone.role == "leader"))
    }

    /// The mount point of the node's disk image.
    pub fn disk(&self) -> Check<&Path> {
        let Some(disk) = &self.disk else { fail!("this node has no disk of its own") };
        Ok(disk.path())
    }

    /// Sends a signal to the daemon.
    pub fn signal(&self, which: Signal) -> Check {
        signal(self.mount.pid()?, which)
    }

    /// Unmounts with `nexus-fuse umount`, which also unmounts the zones.
    pub fn stop(&mut self) -> Check {
        self.program().arg("umount").arg(self.mount.point()).ok()?;
        self.mount.ended()
    }

    /// Starts a member's daemon, and waits until the zone is mounted, but not until it has caught up.
    pub fn start_again(&mut self) -> Check {
        self.mount.start()?;
        self.await_mount()
    }

    pub(super) fn await_mount(&self) -> Check {
        wait_until("the zone is mounted", self.timeout.unwrap_or(TIMEOUT), || is_mount_point(&self.zone))
    }

    /// Unmounts, runs fsck, and checks the daemon's log.
    pub fn finish(&mut self) -> Check {
        self.stop()?;
        self.program().args(["fsck", "--deep"]).arg(self.mount.data()).ok().during("fsck")?;
        let log = self.mount.log()?;
        let bad = log.lines().find(|line| line.contains("panicked") || line.contains("takes no more part"));
        ensure!(bad.is_none(), "the daemon logged: {}", bad.unwrap_or_default());
        Ok(())
    }
}
