//! What the cases work on: daemons, and a zone of them.

use std::fs;
use std::path::PathBuf;

use super::PATIENCE;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// A daemon with its mount.
pub struct Node {
    pub mount: Mount,
    /// The zone's directory.
    pub zone: PathBuf,
    pub _scratch: Scratch,
}

/// Daemons of one zone.
pub struct Nodes(pub Vec<Node>);

impl Node {
    pub fn new(lab: &Lab, name: &str) -> Check<Node> {
        Node::made(lab, name, |mount| mount)
    }

    /// With a variable in its daemon's environment.
    pub fn with_variable(lab: &Lab, name: &str, (key, value): (&str, &str)) -> Check<Node> {
        Node::made(lab, name, |mount| mount.with_variable(key, value))
    }

    pub fn made(lab: &Lab, name: &str, with: impl FnOnce(Mount) -> Mount) -> Check<Node> {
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

    /// A program's word about zones, on this node's mount.
    pub fn zone(&self, arguments: &[&str]) -> Tool {
        self.mount.program().arg("zone").args(arguments).arg("--mount").arg(self.mount.point())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.zone.join(name)
    }

    /// The state's sum, and up to which entry it goes.
    pub fn digest(&self) -> Check<String> {
        Ok(self.zone(&["digest", "zone"]).ok()?.trim().to_owned())
    }

    /// This node's id as a member.
    pub fn member(&self) -> Check<String> {
        let said = self.zone(&["status", "zone"]).ok()?;
        let own = said.lines().find(|line| line.contains("this node"));
        match own.and_then(|line| line.split_whitespace().nth(1)) {
            Some(id) => Ok(id.to_owned()),
            None => fail!("this node is no member: {said}"),
        }
    }

    pub fn leads(&self) -> Check<bool> {
        Ok(self.zone(&["ls"]).ok()?.contains("leader"))
    }

    /// Unmounts as a user does who has zones in the mount.
    pub fn stop(&mut self) -> Check {
        self.mount.program().arg("umount").arg(self.mount.point()).ok()?;
        self.mount.ended()
    }
}

impl Nodes {
    /// A zone of so many nodes, with a file in it from before it was one.
    pub fn new(lab: &Lab, count: usize) -> Check<Nodes> {
        Nodes::made(lab, count, |mount| mount)
    }

    /// The same, of daemons that are made in some way.
    pub fn made(lab: &Lab, count: usize, with: impl Fn(Mount) -> Mount) -> Check<Nodes> {
        let names = ["alice", "bob", "carol"];
        let nodes: Vec<Node> =
            names.iter().take(count).map(|name| Node::made(lab, name, &with)).collect::<Check<_>>()?;
        let Some(first) = nodes.first() else { fail!("no nodes") };
        fs::create_dir(&first.zone)?;
        fs::write(first.path("before"), "from before")?;
        // The kernel keeps the listing of the directory that the zone takes the place of.
        ensure!(fs::read_dir(&first.zone)?.count() == 1, "the new directory has other files");
        Nodes::of(nodes, &[])
    }

    /// The first shares its directory with these arguments, and the others join.
    pub fn of(nodes: Vec<Node>, arguments: &[&str]) -> Check<Nodes> {
        let Some((first, others)) = nodes.split_first() else { fail!("no nodes") };
        fs::create_dir_all(&first.zone)?;
        let mut invite = first.mount.program().arg("share").arg(&first.zone).args(arguments).ok()?;
        for (place, node) in others.iter().enumerate() {
            node.mount.program().arg("join").arg(invite.trim()).arg(&node.zone).ok()?;
            if place + 1 < others.len() {
                invite = node.zone(&["invite", "zone"]).ok()?;
            }
        }
        Ok(Nodes(nodes))
    }

    /// All have the same state, once nothing more comes.
    pub fn agree(&self) -> Check {
        let mut last = Vec::new();
        wait_until("all nodes have the same state", PATIENCE, || {
            last = self.0.iter().map(Node::digest).collect::<Check<Vec<_>>>()?;
            Ok(last.iter().all(|digest| Some(digest) == last.first()))
        })
        .during(format!("{last:?}"))
    }

    /// Unmounts all, the last first, and holds what is left against its rules.
    pub fn finish(mut self) -> Check {
        while let Some(mut node) = self.0.pop() {
            node.stop()?;
            node.mount.fsck()?;
        }
        Ok(())
    }

    pub fn at(&self, place: usize) -> Check<&Node> {
        self.0.get(place).ok_or_else(|| nexus_harness::failure::Stop::Failed("no such node".into()))
    }

    pub fn at_mut(&mut self, place: usize) -> Check<&mut Node> {
        self.0.get_mut(place).ok_or_else(|| nexus_harness::failure::Stop::Failed("no such node".into()))
    }

    pub fn leader(&self) -> Check<usize> {
        let mut found = None;
        wait_until("somebody leads", PATIENCE, || {
            for (place, node) in self.0.iter().enumerate() {
                if node.leads()? {
                    found = Some(place);
                }
            }
            Ok(found.is_some())
        })?;
        found.ok_or_else(|| nexus_harness::failure::Stop::Failed("nobody leads".into()))
    }
}
