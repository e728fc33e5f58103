//! A zone whose members run release de83ad5 and the current build together, and are then upgraded one at a time.

use std::fs::{self, File};
use std::path::PathBuf;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{ports, tree};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::zones::{FAILOVER, Node, Nodes, TIMEOUT, expect, write_during};

/// The newest command version of the release. `chattr` needs the next one.
const RELEASED_VERSION: u8 = 10;
/// Caps a daemon's command version.
const VERSION_CAP: &str = "NEXUS_COMMAND_VERSION";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Build {
    Released,
    Current,
}

/// The cases of the `upgrade` suite. Each member invites the next, so both cover invitations in both directions.
pub fn cases() -> Vec<Case> {
    use Build::{Current, Released};
    let case =
        |name, builds| Case::new(name, move |lab| run(lab, builds)).alone().requires(|lab| released(lab).map(drop));
    vec![
        case("a zone created by the released build", [Released, Current, Released]),
        case("a zone created by the current build", [Current, Released, Current]),
        Case::new("the released build refuses a volume with snapshots, and its backup", refuses_snapshots)
            .requires(|lab| released(lab).map(drop)),
    ]
}

fn released(lab: &Lab) -> Check<PathBuf> {
    lab.released_binary.clone().ok_or_else(|| Stop::Skipped("needs a build of commit de83ad5".to_owned()))
}

fn refuses_snapshots(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let (old, scratch) = (released(lab)?, Scratch::new(&lab.scratch, "format")?);
    if old == lab.binary {
        return Err(Stop::Skipped("the current build cannot stand in for the release here".to_owned()));
    }
    let store = scratch.path().join("store");
    fs::create_dir(&store)?;
    let (store, data) = (format!("file://{}", store.display()), scratch.path().join("data"));
    let mut mount = lab.mount_on(&data, &scratch)?.with_arguments(&["--store", &store]);
    mount.start()?;
    fs::write(mount.point().join("file"), "content")?;
    mount.stop()?;
    mount.set_binary(&old);
    mount.fsck().during("before the first snapshot")?;
    mount.set_binary(&lab.binary);
    mount.start()?;
    mount.program().args(["snapshot", "create"]).arg(mount.point()).ok()?;
    mount.program().arg("flush").arg(mount.point()).ok()?;
    mount.stop()?;
    mount.set_binary(&old);
    let restore = mount.program().args(["restore", &store, "--data"]).arg(scratch.path().join("restored"));
    for ended in [mount.program().arg("fsck").arg(&data).run()?, restore.run()?] {
        let is_refused = ended.code != 0 && ended.tail().contains("volume format \"2\"");
        ensure!(is_refused, "the released build did not refuse the format: {}", ended.tail());
    }
    Ok(())
}

fn run(lab: &Lab, builds: [Build; 3]) -> Check {
    let mut zone = MixedZone::start(lab, builds)?;
    let mut random = Random::new(lab.seed);
    for (leader, build) in builds.into_iter().enumerate() {
        let round = format!("led by node {leader} ({build:?})");
        zone.exercise(leader, &round, &mut random).during(&round)?;
    }
    for index in (0..builds.len()).filter(|index| builds.get(*index) == Some(&Build::Released)) {
        let round = format!("upgrading node {index}");
        zone.expect_chattr_is_rejected().and_then(|()| zone.upgrade(lab, index)).during(&round)?;
        zone.exchange_files(&round, &mut random).during(&round)?;
    }
    let nodes = zone.nodes;
    for node in &nodes.0 {
        wait_until("the command version is raised", TIMEOUT, || Ok(node.status()?.commands > RELEASED_VERSION))?;
        for change in ["+a", "-a"] {
            Tool::new("chattr").arg(change).arg(node.path("before")).ok()?;
        }
    }
    nodes.agree()?;
    nodes.finish()
}

/// Three members, with the build and the address of each.
struct MixedZone {
    nodes: Nodes,
    builds: [Build; 3],
    addresses: Vec<String>,
}

impl MixedZone {
    fn start(lab: &Lab, builds: [Build; 3]) -> Check<MixedZone> {
        let old = Lab { binary: released(lab)?, ..lab.clone() };
        let (mut nodes, mut addresses) = (Vec::new(), Vec::new());
        for (name, build) in ["alice", "bob", "carol"].into_iter().zip(builds) {
            let address = ports::address()?;
            // The current build can stand in for the release, to try this test out without building that.
            let is_stand_in = build == Build::Released && old.binary == lab.binary;
            let lab = if build == Build::Released { &old } else { lab };
            nodes.push(Node::at_address(lab, name, &address, |mount| match is_stand_in {
                true => mount.with_variable(VERSION_CAP, &RELEASED_VERSION.to_string()),
                false => mount,
            })?);
            addresses.push(address);
        }
        let Some(first) = nodes.first() else { fail!("no nodes") };
        fs::create_dir(&first.zone)?;
        fs::write(first.path("before"), "from before")?;
        Ok(MixedZone { nodes: Nodes::of(nodes, &[])?, builds, addresses })
    }

    /// The members that run the current build. Only they print a zone's status as JSON.
    fn current(&self) -> impl Iterator<Item = &Node> {
        self.nodes.0.iter().zip(self.builds).filter_map(|(node, build)| (build == Build::Current).then_some(node))
    }

    /// Writes and locks on every member under the given leader, then kills that leader under load.
    fn exercise(&mut self, leader: usize, round: &str, random: &mut Random) -> Check {
        self.elect(leader)?;
        self.exchange_files(round, random)?;
        self.expect_locks_exclude()?;
        self.expect_chattr_is_rejected()?;
        // Leadership follows the busiest writer, so it may have moved.
        self.elect(leader)?;
        self.restart_under_load(leader, round, |node| node.mount.kill())
    }

    /// Transfers the leadership to a member.
    fn elect(&self, index: usize) -> Check {
        let (Some(observer), Some(address)) = (self.current().next(), self.addresses.get(index)) else {
            fail!("no node {index}, or none with the current build")
        };
        wait_until("the chosen member is the leader", TIMEOUT, || {
            let zone = observer.status()?;
            let Some(member) = zone.members.iter().find(|member| member.addresses.contains(address)) else {
                fail!("no member listens on {address}: {zone:?}")
            };
            // Only the leader accepts the command. It may fail during an election, and is then retried.
            let leader = zone.members.iter().find(|other| other.leads && !member.leads);
            if let Some(leader) =
                leader.and_then(|leader| self.addresses.iter().position(|at| leader.addresses.contains(at)))
            {
                self.nodes.at(leader)?.zone(&["transfer-leader", "zone", &member.id]).run()?;
            }
            Ok(member.leads)
        })
    }

    /// Each member writes files that the next one changes, and all must read the same.
    fn exchange_files(&self, round: &str, random: &mut Random) -> Check {
        let nodes = &self.nodes.0;
        for (index, (writer, editor)) in nodes.iter().zip(nodes.iter().cycle().skip(1)).enumerate() {
            let (dir, large) = (format!("{round} from {index}"), random.bytes(3_000_000));
            fs::create_dir(writer.path(&dir))?;
            fs::write(writer.path(&dir).join("large"), &large)?;
            fs::write(writer.path(&dir).join("small"), "one")?;
            let edits = "printf ' two' >> small; mv small renamed; ln large link; ln -s link symlink; \
                         chmod 640 large; setfattr -n user.note -v x large";
            Tool::shell(edits).within(editor.path(&dir)).ok()?;
            for reader in nodes {
                expect(&reader.path(&dir).join("symlink"), &large)?;
                expect(&reader.path(&dir).join("renamed"), b"one two")?;
            }
        }
        self.expect_equal_trees()
    }

    /// A lock on any member excludes all other members.
    fn expect_locks_exclude(&self) -> Check {
        let files = self.nodes.0.iter().map(|node| File::open(node.path("before"))).collect::<Result<Vec<_>, _>>()?;
        for (holder, held) in files.iter().enumerate() {
            flock(held, FlockOperation::NonBlockingLockExclusive).during(format!("locking on node {holder}"))?;
            for (other, file) in files.iter().enumerate().filter(|(other, _)| *other != holder) {
                let result = flock(file, FlockOperation::NonBlockingLockShared);
                ensure!(
                    result == Err(Errno::WOULDBLOCK),
                    "node {holder} holds the lock, and node {other} got {result:?}"
                );
            }
            flock(held, FlockOperation::Unlock)?;
        }
        Ok(())
    }

    fn expect_chattr_is_rejected(&self) -> Check {
        for node in self.current() {
            let output = Tool::new("chattr").arg("+a").arg(node.path("before")).run()?;
            ensure!(
                output.code != 0 && output.err.contains("not supported"),
                "chattr with a released member: {output:?}"
            );
        }
        Ok(())
    }

    /// Restarts a member with the current build. Both builds must accept its data directory.
    fn upgrade(&mut self, lab: &Lab, index: usize) -> Check {
        self.restart_under_load(index, &format!("upgrade {index}"), |node| {
            node.stop()?;
            node.mount.fsck()?;
            node.mount.set_binary(&lab.binary);
            node.mount.remove_variable(VERSION_CAP);
            node.mount.fsck()
        })?;
        if let Some(build) = self.builds.get_mut(index) {
            *build = Build::Current;
        }
        Ok(())
    }

    /// Takes a member down with `stop` while the others write, restarts it, and verifies every acknowledged file.
    fn restart_under_load(&mut self, index: usize, label: &str, stop: impl FnOnce(&mut Node) -> Check) -> Check {
        let others = self.nodes.0.iter().enumerate().filter(|(other, _)| *other != index);
        let others: Vec<PathBuf> = others.map(|(_, node)| node.zone.clone()).collect();
        let node = self.nodes.at_mut(index)?;
        let (acknowledged, slowest) = write_during(&others, label, || stop(node))?;
        println!("    {label}: {} files without node {index}, the slowest took {slowest:?}", acknowledged.len());
        ensure!(slowest < FAILOVER, "a file took {slowest:?}");
        ensure!(acknowledged.len() > 20, "only {} files were created", acknowledged.len());
        node.mount.start()?;
        wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
        self.expect_equal_trees()?;
        let node = self.nodes.at(index)?;
        acknowledged.iter().try_for_each(|name| expect(&node.path(name), name.as_bytes()))
    }

    /// Waits until all members show the same names, attributes and content.
    fn expect_equal_trees(&self) -> Check {
        let mut differences = Vec::new();
        wait_until("all members show the same tree", TIMEOUT, || {
            let first = tree::read(&self.nodes.at(0)?.zone)?;
            differences.clear();
            for node in self.nodes.0.iter().skip(1) {
                differences.extend(tree::differences(&first, &tree::read(&node.zone)?, |a, b| a.mtime == b.mtime));
            }
            Ok(differences.is_empty())
        })
        .during(format!("{differences:?}"))
    }
}
