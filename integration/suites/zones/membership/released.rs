//! The releases together with the current build: zones whose members run both and are then upgraded one at a time, and the
//! scripts in `integration/compat`.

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

use crate::zones::networks::nat;
use crate::zones::{Cluster, FAILOVER, Node, TIMEOUT, expect, write_during};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/compat");
const PRIVATE_DAEMON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/run/released_daemon.sh");
/// The command version that `chattr` needs.
const CHATTR_VERSION: u8 = 11;
/// The command version that a zone reaches once all members run the current build.
const CURRENT_VERSION: u8 = 19;

/// A released commit.
#[derive(Clone, Copy)]
struct Release {
    commit: &'static str,
    command_version: u8,
}

const DE83AD5: Release = Release { commit: "de83ad5", command_version: 10 };
const CDC5C94E: Release = Release { commit: "cdc5c94e", command_version: 14 };
const V0_2_0: Release = Release { commit: "4ab2dbd9", command_version: 15 };
const V0_3_0: Release = Release { commit: "b860cc86", command_version: 17 };
const V0_4_0: Release = Release { commit: "20214b5f", command_version: 18 };

impl Release {
    fn binary(self, lab: &Lab) -> Check<PathBuf> {
        let binary = lab.releases.join(self.commit).join("nexus-fuse");
        binary.canonicalize().map_err(|_| Stop::Skipped(format!("needs a build of commit {}", self.commit)))
    }

    fn case(self, name: &str, run: impl Fn(&Lab) -> Check + Send + 'static) -> Case {
        Case::new(format!("{}: {name}", self.commit), run).requires(move |lab| self.binary(lab).map(drop))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Build {
    Released,
    Current,
}

/// The cases of the `upgrade` suite. Each member invites the next, so the zones cover invitations in both directions.
pub fn cases() -> Vec<Case> {
    use Build::{Current, Released};
    let mut cases = vec![DE83AD5.case("it refuses a volume with snapshots, and its backup", refuses_snapshots)];
    for release in [DE83AD5, CDC5C94E, V0_2_0, V0_3_0, V0_4_0] {
        for (name, builds) in [
            ("a zone that it created is upgraded", [Released, Current, Released]),
            ("a zone that it joined is upgraded", [Current, Released, Current]),
        ] {
            cases.push(release.case(name, move |lab| run(lab, release, builds)).alone());
        }
    }
    for (name, script, first) in [
        ("its daemon takes the current commands", "commands", Released),
        ("its commands control the current daemon", "commands", Current),
        ("its daemon hands over to the current one", "restart", Released),
        ("its server serves the current client, and is upgraded", "remote", Released),
        ("its client uses the current server", "remote", Current),
    ] {
        for release in [CDC5C94E, V0_2_0, V0_3_0, V0_4_0] {
            cases.push(release.case(name, move |lab| mixed_builds(lab, release, script, first)));
        }
    }
    for (name, script, first) in [
        ("members merge, restore and undo in its zone", "history", Released),
        ("it merges, restores and undoes in a current zone", "history", Current),
        ("members work offline in its zone", "offline", Released),
        ("it works offline in a current zone", "offline", Current),
    ] {
        for release in [CDC5C94E, V0_2_0, V0_3_0, V0_4_0] {
            cases.push(release.case(name, move |lab| mixed_builds(lab, release, script, first)).heavy());
        }
    }
    for release in [CDC5C94E, V0_2_0, V0_3_0, V0_4_0] {
        let name = "the commands of either build report every key from the other's daemon";
        cases.push(release.case(name, move |lab| reports_every_key(lab, release)));
    }
    for (name, script, first) in [
        ("its daemon removes a member for the current command", "removal_by_older_daemon", Released),
        ("its member is removed from nested zones", "nested_removal", Current),
    ] {
        cases.push(V0_2_0.case(name, move |lab| mixed_builds(lab, V0_2_0, script, first)).heavy());
    }
    for (name, script, first) in [
        ("it removes a current member from nested zones", "nested_removal", Released),
        ("its member is removed from nested zones", "nested_removal", Current),
        ("the current build uses and restores the store of its zone", "zone_store", Released),
        ("it uses and restores the store of a current zone", "zone_store", Current),
    ] {
        for release in [V0_3_0, V0_4_0] {
            cases.push(release.case(name, move |lab| mixed_builds(lab, release, script, first)).heavy());
        }
    }
    for release in [V0_2_0, V0_3_0, V0_4_0] {
        cases.push(release.case("its private daemon serves the current commands, and is replaced", move |lab| {
            script("isolated").args(["bash", PRIVATE_DAEMON]).arg(release.binary(lab)?).arg(&lab.binary).ok().map(drop)
        }));
    }
    cases.push(V0_4_0.case("the current command warns of its daemon's scrub", |lab| {
        mixed_builds(lab, V0_4_0, "scrub_by_older_daemon", Released)
    }));
    cases.push(
        V0_3_0
            .case("it shares a zone with a member behind NAT", |lab| nat::with_release(lab, &V0_3_0.binary(lab)?))
            .heavy(),
    );
    cases
}

fn script(name: &str) -> Tool {
    Tool::new(format!("{SCRIPTS}/{name}")).timeout_s(600)
}

/// Runs a case of the script, with the build `first` and then the other.
fn mixed_builds(lab: &Lab, release: Release, case: &str, first: Build) -> Check {
    let mut binaries = [release.binary(lab)?, lab.binary.clone()];
    if first == Build::Current {
        binaries.reverse();
    }
    script("mixed-builds").arg(case).args(binaries).ok().map(drop)
}

fn reports_every_key(lab: &Lab, release: Release) -> Check {
    let old = release.binary(lab)?;
    let recorded = fs::read_to_string(format!("{SCRIPTS}/{}/service-output.txt", release.commit))?;
    for [client, daemon] in [[&old, &lab.binary], [&lab.binary, &old]] {
        let output = script("list-service-output").arg(client).arg(daemon).ok().during(client.display())?;
        let missing: Vec<_> = recorded.lines().filter(|key| !output.lines().any(|line| line == *key)).collect();
        ensure!(missing.is_empty(), "{} does not report {missing:#?}", client.display());
    }
    Ok(())
}

fn refuses_snapshots(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let old = DE83AD5.binary(lab)?;
    let scratch = Scratch::new(&lab.scratch, "format")?;
    let store = scratch.path().join("store");
    fs::create_dir(&store)?;
    let (store, data) = (format!("file://{}", store.display()), scratch.path().join("data"));
    let mut mount = lab.mount_on(&data, &scratch)?.with_arguments(&["--store", &store]);
    // A volume with a store that the current build creates has format 3 from the start.
    mount.set_binary(&old);
    mount.start()?;
    mount.stop()?;
    mount.set_binary(&lab.binary);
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

fn run(lab: &Lab, release: Release, builds: [Build; 3]) -> Check {
    let mut zone = MixedZone::start(lab, release, builds)?;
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
    let cluster = zone.cluster;
    for node in &cluster.nodes {
        wait_until("the command version is the newest", TIMEOUT, || Ok(node.status()?.commands >= CURRENT_VERSION))?;
        for change in ["+a", "-a"] {
            Tool::new("chattr").arg(change).arg(node.path("before")).ok()?;
        }
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Three members, with the build and the address of each.
struct MixedZone {
    release: Release,
    cluster: Cluster,
    builds: [Build; 3],
    addresses: Vec<String>,
}

impl MixedZone {
    fn start(lab: &Lab, release: Release, builds: [Build; 3]) -> Check<MixedZone> {
        let old = Lab { binary: release.binary(lab)?, ..lab.clone() };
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
        Ok(MixedZone { release, cluster: Cluster::of(nodes, &[])?, builds, addresses })
    }

    /// The members that run the current build. Those of de83ad5 do not print a zone's status as JSON.
    fn current(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().zip(self.builds).filter_map(|(node, build)| (build == Build::Current).then_some(node))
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

    fn expect_chattr_is_rejected(&self) -> Check {
        for node in self.current().filter(|_| self.release.command_version < CHATTR_VERSION) {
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
            node.mount.fsck()
        })?;
        if let Some(build) = self.builds.get_mut(index) {
            *build = Build::Current;
        }
        Ok(())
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
