//! The fixtures of the zone suite: a daemon, and a zone of several.

use std::fs;
use std::path::PathBuf;

use super::TIMEOUT;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::status::{self, Zone, ZoneList};
use nexus_harness::tool::{Tool, wait_until};

/// A daemon with its mount.
pub struct Node {
    pub mount: Mount,
    /// The zone's directory.
    pub zone: PathBuf,
    pub _scratch: Scratch,
}

/// The members of one zone.
pub struct Nodes(pub Vec<Node>);

impl Node {
    pub fn new(lab: &Lab, name: &str) -> Check<Node> {
        Node::customised(lab, name, |mount| mount)
    }

    /// Starts a daemon with an additional environment variable.
    pub fn with_variable(lab: &Lab, name: &str, (key, value): (&str, &str)) -> Check<Node> {
        Node::customised(lab, name, |mount| mount.with_variable(key, value))
    }

    pub fn customised(lab: &Lab, name: &str, with: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        Node::at_address(lab, name, &ports::address()?, with)
    }

    pub fn at_address(lab: &Lab, name: &str, address: &str, with: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        let scratch = Scratch::new(&lab.scratch, name)?;
        let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&["--listen", address]);
        let zone = mount.point().join("zone");
        let mut node = Node { mount: with(mount), zone, _scratch: scratch };
        node.mount.start()?;
        Ok(node)
    }

    /// A `zone` subcommand for this node's mount.
    pub fn zone(&self, arguments: &[&str]) -> Tool {
        self.mount.program().arg("zone").args(arguments).arg("--mount").arg(self.mount.point())
    }

    /// A command whose words are separated by spaces, run in the volume's root, so that `zone` names the zone.
    pub fn command(&self, line: &str) -> Tool {
        self.mount.program().args(line.split_whitespace()).within(self.mount.point())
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

    /// Unmounts with `nexus-fuse umount`, which also unmounts the zones.
    pub fn stop(&mut self) -> Check {
        self.mount.program().arg("umount").arg(self.mount.point()).ok()?;
        self.mount.ended()
    }
}

impl Nodes {
    /// Starts a zone of `count` members. It contains a file `before` that predates the share.
    pub fn new(lab: &Lab, count: usize) -> Check<Nodes> {
        Nodes::customised(lab, count, |mount| mount)
    }

    /// Like [`Nodes::new`], but `with` customises each mount.
    pub fn customised(lab: &Lab, count: usize, with: impl Fn(Mount) -> Mount) -> Check<Nodes> {
        let names = ["alice", "bob", "carol"];
        let nodes: Vec<Node> =
            names.iter().take(count).map(|name| Node::customised(lab, name, &with)).collect::<Check<_>>()?;
        let Some(first) = nodes.first() else { fail!("no nodes") };
        fs::create_dir(&first.zone)?;
        fs::write(first.path("before"), "from before")?;
        // This makes Linux cache the listing of the directory that the zone replaces.
        ensure!(fs::read_dir(&first.zone)?.count() == 1, "the new directory has other files");
        Nodes::of(nodes, &[])
    }

    /// The first node shares its directory with `arguments`, and the others join.
    pub fn of(nodes: Vec<Node>, arguments: &[&str]) -> Check<Nodes> {
        let Some((first, others)) = nodes.split_first() else { fail!("no nodes") };
        fs::create_dir_all(&first.zone)?;
        let mut invite = first.mount.program().arg("share").arg(&first.zone).args(arguments).ok()?;
        for (index, node) in others.iter().enumerate() {
            node.mount.program().arg("join").arg(invite.trim()).arg(&node.zone).ok()?;
            if index + 1 < others.len() {
                invite = node.zone(&["invite", "zone"]).ok()?;
            }
        }
        Ok(Nodes(nodes))
    }

    /// Waits until new members have finished their first checks, each of which would recall a write delegation.
    pub fn await_quiescence(&self) -> Check {
        wait_until("the zone is quiescent", TIMEOUT, || Ok(self.at(0)?.status()?.resting))
    }

    /// Waits until all members have the same state digest.
    pub fn agree(&self) -> Check {
        let mut last = Vec::new();
        wait_until("all nodes have the same state", TIMEOUT, || {
            last = self.0.iter().map(Node::digest).collect::<Check<Vec<_>>>()?;
            Ok(last.iter().all(|digest| Some(digest) == last.first()))
        })
        .during(format!("{last:?}"))
    }

    /// Unmounts all nodes in reverse order and runs fsck on each.
    pub fn finish(mut self) -> Check {
        while let Some(mut node) = self.0.pop() {
            node.stop()?;
            node.mount.fsck()?;
        }
        Ok(())
    }

    pub fn at(&self, index: usize) -> Check<&Node> {
        self.0.get(index).ok_or_else(|| nexus_harness::failure::Stop::Failed("no such node".into()))
    }

    pub fn at_mut(&mut self, index: usize) -> Check<&mut Node> {
        self.0.get_mut(index).ok_or_else(|| nexus_harness::failure::Stop::Failed("no such node".into()))
    }

    pub fn leader(&self) -> Check<usize> {
        let mut found = None;
        wait_until("there is a leader", TIMEOUT, || {
            for (index, node) in self.0.iter().enumerate() {
                if node.leads()? {
                    found = Some(index);
                }
            }
            Ok(found.is_some())
        })?;
        found.ok_or_else(|| nexus_harness::failure::Stop::Failed("there is no leader".into()))
    }
}
