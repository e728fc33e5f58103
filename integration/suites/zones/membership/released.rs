//! The last release together with the current build: zones whose members run both and are then upgraded one at a time,
//! and the scripts in `integration/compat`.

use std::fs::{self, File};
use std::path::PathBuf;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{ports, tree};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::LAST_RELEASE;
use crate::zones::networks::nat;
use crate::zones::{Cluster, FAILOVER, Node, TIMEOUT, expect, write_during};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/compat");
const PRIVATE_DAEMON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/run/released_daemon.sh");
/// The command version that a zone reaches once all members run the current build.
const CURRENT_VERSION: u8 = 19;

/// The program of the last release.
pub fn binary(lab: &Lab) -> Check<PathBuf> {
    let binary = lab.releases.join(LAST_RELEASE).join("nexus-fuse");
    binary.canonicalize().map_err(|_| Stop::Skipped(format!("needs a build of commit {LAST_RELEASE}")))
}

/// A case that needs that program.
pub fn case(name: &str, run: impl Fn(&Lab) -> Check + Send + 'static) -> Case {
    Case::new(format!("{LAST_RELEASE}: {name}"), run).requires(|lab| binary(lab).map(drop))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Build {
    Released,
    Current,
}

/// The cases of the `upgrade` suite. Each member invites the next, so the zones cover invitations in both directions.
pub fn cases() -> Vec<Case> {
    use Build::{Current, Released};
    let zone = |name, builds| case(name, move |lab| upgrade_zone(lab, builds)).alone();
    let scripted = |name, script: &'static str, first| case(name, move |lab| mixed_builds(lab, script, first));
    vec![
        zone("its zone is upgraded one member at a time", [Released; 3]),
        zone("a mixed zone that it created is upgraded", [Released, Current, Released]),
        zone("a mixed zone that it joined is upgraded", [Current, Released, Current]),
        scripted("its daemon takes the current commands", "commands", Released),
        scripted("its commands control the current daemon", "commands", Current),
        scripted("its daemon hands over to the current one", "restart", Released),
        scripted("its server serves the current client, and is upgraded", "remote", Released),
        scripted("its client uses the current server", "remote", Current),
        scripted("members merge, restore and undo in its zone", "history", Released).heavy(),
        scripted("it merges, restores and undoes in a current zone", "history", Current).heavy(),
        scripted("members work offline in its zone", "offline", Released).heavy(),
        scripted("it works offline in a current zone", "offline", Current).heavy(),
        scripted("it removes a current member from nested zones", "nested_removal", Released).heavy(),
        scripted("its member is removed from nested zones", "nested_removal", Current).heavy(),
        scripted("the current build uses and restores the store of its zone", "zone_store", Released).heavy(),
        scripted("it uses and restores the store of a current zone", "zone_store", Current).heavy(),
        case("it shares a zone with a member behind NAT", |lab| nat::with_release(lab, &binary(lab)?)).heavy(),
        case("the commands of either build report every key from the other's daemon", reports_every_key),
        case("its private daemon serves the current commands, and is replaced", |lab| {
            script("isolated").args(["bash", PRIVATE_DAEMON]).arg(binary(lab)?).arg(&lab.binary).ok().map(drop)
        }),
    ]
}

fn script(name: &str) -> Tool {
    Tool::new(format!("{SCRIPTS}/{name}")).timeout_s(600)
}

/// Runs a case of the script, with the build `first` and then the other.
fn mixed_builds(lab: &Lab, case: &str, first: Build) -> Check {
    let mut binaries = [binary(lab)?, lab.binary.clone()];
    if first == Build::Current {
        binaries.reverse();
    }
    script("mixed-builds").arg(case).args(binaries).ok().map(drop)
}

fn reports_every_key(lab: &Lab) -> Check {
    let old = binary(lab)?;
    let recorded = fs::read_to_string(format!("{SCRIPTS}/{LAST_RELEASE}/service-output.txt"))?;
    for [client, daemon] in [[&old, &lab.binary], [&lab.binary, &old]] {
        let output = script("list-service-output").arg(client).arg(daemon).ok().during(client.display())?;
        let missing: Vec<_> = recorded.lines().filter(|key| !output.lines().any(|line| line == *key)).collect();
        ensure!(missing.is_empty(), "{} does not report {missing:#?}", client.display());
    }
    Ok(())
}

fn upgrade_zone(lab: &Lab, builds: [Build; 3]) -> Check {
    let mut zone = MixedZone::start(lab, builds)?;
    let mut random = Random::new(lab.seed);
    if builds.contains(&Build::Current) {
        for (leader, build) in builds.into_iter().enumerate() {
            let round = format!("led by node {leader} ({build:?})");
            zone.exercise(leader, &round, &mut random).during(&round)?;
        }
    }
    for index in (0..builds.len()).filter(|index| builds.get(*index) == Some(&Build::Released)) {
        let round = format!("upgrading node {index}");
        zone.upgrade(lab, index).during(&round)?;
        zone.exchange_files(&round, &mut random).during(&round)?;
    }
    let cluster = zone.cluster;
    for node in &cluster.nodes {
        wait_until("the command version is the newest", TIMEOUT, || Ok(node.status()?.commands >= CURRENT_VERSION))?;
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Three members, with the address of each.
struct MixedZone {
    cluster: Cluster,
    addresses: Vec<String>,
}

impl MixedZone {
    fn start(lab: &Lab, builds: [Build; 3]) -> Check<MixedZone> {
        let old = Lab { binary: binary(lab)?, ..lab.clone() };
        let (mut nodes, mut addresses) = (Vec::new(), Vec::new());
        for (name, build) in ["alice", "bob", "carol"].into_iter().zip(builds) {
            let address = ports::address()?;
            let lab = if build == Build::Released { &old } else { lab };
            nodes.push(Node::at_address(lab, name, &address, |mount| mount)?);
            addresses.push(address);
        }
        let Some(first) = nodes.first() else { fail!("no nodes") };
        fs::create_dir(&first.zone)?;
        fs::write(first.path("before"), "from before")?;
        Ok(MixedZone { cluster: Cluster::of(nodes, &[])?, addresses })
    }

    /// Writes and locks on every member under the given leader, then kills that leader under load.
    fn exercise(&mut self, leader: usize, round: &str, random: &mut Random) -> Check {
        self.elect(leader)?;
        self.exchange_files(round, random)?;
        self.expect_locks_exclude()?;
        // Leadership follows the busiest writer, so it may have moved.
        self.elect(leader)?;
        self.restart_under_load(leader, round, |node| node.mount.kill())
    }

    /// Transfers the leadership to a member.
    fn elect(&self, index: usize) -> Check {
        let observer = self.cluster.at(0)?;
        let Some(address) = self.addresses.get(index) else { fail!("no node {index}") };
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
                self.cluster.at(leader)?.zone(&["transfer-leader", "zone", &member.id]).run()?;
            }
            Ok(member.leads)
        })
    }

    /// Each member writes files that the next one changes, and all must read the same.
    fn exchange_files(&self, round: &str, random: &mut Random) -> Check {
        let nodes = &self.cluster.nodes;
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
        let files =
            self.cluster.nodes.iter().map(|node| File::open(node.path("before"))).collect::<Result<Vec<_>, _>>()?;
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

    /// Restarts a member with the current build. Both builds must accept its data directory.
    fn upgrade(&mut self, lab: &Lab, index: usize) -> Check {
        self.restart_under_load(index, &format!("upgrade {index}"), |node| {
            node.stop()?;
            node.mount.fsck()?;
            node.mount.set_binary(&lab.binary);
            node.mount.fsck()
        })
    }

    /// Takes a member down with `stop` while the others write, restarts it, and verifies every acknowledged file.
    fn restart_under_load(&mut self, index: usize, label: &str, stop: impl FnOnce(&mut Node) -> Check) -> Check {
        let others = self.cluster.nodes.iter().enumerate().filter(|(other, _)| *other != index);
        let others: Vec<PathBuf> = others.map(|(_, node)| node.zone.clone()).collect();
        let node = self.cluster.at_mut(index)?;
        let (acknowledged, slowest) = write_during(&others, label, || stop(node))?;
        println!("    {label}: {} files without node {index}, the slowest took {slowest:?}", acknowledged.len());
        ensure!(slowest < FAILOVER, "a file took {slowest:?}");
        ensure!(acknowledged.len() > 20, "only {} files were created", acknowledged.len());
        node.mount.start()?;
        wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))?;
        self.expect_equal_trees()?;
        let node = self.cluster.at(index)?;
        acknowledged.iter().try_for_each(|name| expect(&node.path(name), name.as_bytes()))
    }

    /// Waits until all members show the same names, attributes and content.
    fn expect_equal_trees(&self) -> Check {
        let mut differences = Vec::new();
        wait_until("all members show the same tree", TIMEOUT, || {
            let first = tree::read(&self.cluster.at(0)?.zone)?;
            differences.clear();
            for node in self.cluster.nodes.iter().skip(1) {
                differences.extend(tree::differences(&first, &tree::read(&node.zone)?, |a, b| a.mtime == b.mtime));
            }
            Ok(differences.is_empty())
        })
        .during(format!("{differences:?}"))
    }
}
