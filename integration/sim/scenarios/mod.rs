//! Scripted runs. Any change of the product reshuffles a seed, so a fault that a seed has found is pinned as a scenario,
//! which must give the same result under every seed.

mod backups;
mod distance;
mod eventual;
mod full_disk;
mod late_text;
mod locks;
mod machine;
mod merges;
mod saves;
mod timeouts;

use std::time::Duration;

use crate::cluster::files::{Save, read_tree};
use crate::cluster::member::Member;
use crate::cluster::{Cluster, TOP};
use crate::run::Required;
use crate::workload::absolute;

pub(crate) struct Scenario {
    pub name: &'static str,
    /// Takes the seed, which also decides the schedule.
    pub play: fn(u64),
}

impl Scenario {
    fn new(name: &'static str, play: fn(u64)) -> Scenario {
        Scenario { name, play }
    }
}

pub(crate) fn all() -> Vec<Scenario> {
    [
        machine::all(),
        backups::all(),
        full_disk::all(),
        eventual::all(),
        late_text::all(),
        merges::all(),
        locks::all(),
        saves::all(),
        timeouts::all(),
        distance::all(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

pub(crate) fn find(name: &str) -> Option<Scenario> {
    all().into_iter().find(|scenario| scenario.name == name)
}

/// Starts a cluster that is never dropped, since closing the volumes is no part of a run.
fn start(setup: crate::cluster::Setup) -> &'static Cluster {
    Box::leak(Box::new(Cluster::start(setup)))
}

fn sleep(seconds: f64) {
    std::thread::sleep(Duration::from_secs_f64(seconds));
}

/// Saves a file below the top directory.
fn try_save(member: &Member, how: Save, path: &str, text: impl Into<Vec<u8>>) -> std::io::Result<()> {
    let (path, text) = (absolute(path), text.into());
    member.run(move |daemon| how.write(&daemon.fs, &path, &text))
}

/// Saves and syncs a file below the top directory.
fn save(member: &Member, path: &str, text: impl Into<Vec<u8>>) {
    try_save(member, Save::SYNCED, path, text).required(&format!("save {path}"));
}

fn try_read(member: &Member, path: &str) -> std::io::Result<Vec<u8>> {
    let path = absolute(path);
    member.run(move |daemon| daemon.fs.read(path))
}

fn read(member: &Member, path: &str) -> String {
    String::from_utf8_lossy(&try_read(member, path).required(&format!("read {path}"))).into_owned()
}

/// Whether a text is in any file of the zone, or among the rejected changes that `status` points to.
fn is_kept(cluster: &Cluster, text: &str) -> bool {
    let mut trees = vec![cluster.members[0].run(|daemon| read_tree(&daemon.fs, TOP)).required("read the files")];
    trees.extend(cluster.members.iter().flat_map(Member::rejections).map(|rejection| rejection.files));
    trees.iter().flat_map(|tree| tree.values()).any(|bytes| String::from_utf8_lossy(bytes).contains(text))
}
