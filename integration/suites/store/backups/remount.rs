//! A volume that is mounted again with other flags: at another provider, with other keys, or without some settings.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::cluster::{Cluster, Node};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use crate::store::RemoteVolume;
use crate::store::transform::write_key;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("backups: a copied bucket's endpoint is saved", new_provider),
        Case::new("backups: store keys says which keys are needed", keys),
        Case::new("backups: a zone notices that a key is gone", zone_key).heavy(),
        Case::new("a mount warns of the settings that it has dropped", dropped_settings),
    ]
}

fn new_provider(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "old")?;
    let before = far.file("before", 300_000)?;
    far.flush(lab)?;
    far.mount.stop()?;
    let scratch = Scratch::new(&lab.scratch, "new")?;
    let provider = Server::start(lab, &scratch)?;
    let copy = |far: &RemoteVolume| Tool::new("cp").arg("-aT").arg(far.server.dir()).arg(provider.dir()).ok();
    copy(&far)?;
    far.mount.start()?;
    far.file("since the copy", 1000)?;
    far.flush(lab)?;
    far.mount.stop()?;
    far.mount.remove_arguments(&["--endpoint", &far.server.endpoint()]);
    far.mount.add_arguments(&["--endpoint", &provider.endpoint()]);
    let refused = far.mount.start();
    ensure!(refused.is_err_and(|stop| stop.reason().contains("copy the bucket again")), "an outdated copy is used");
    // Only this file tells that the copy is outdated.
    let history = far.mount.data().join("backup.history");
    let saved = fs::read(&history)?;
    fs::write(&history, "damaged")?;
    let refused = far.mount.start();
    ensure!(refused.is_err_and(|stop| stop.reason().contains("backup.history is damaged")), "it is used unchecked");
    fs::write(&history, saved)?;

    copy(&far)?;
    let left_behind = far.server.blobs("volume")?;
    far.mount.start()?;
    let after = far.file("after", 400_000)?;
    far.flush(lab)?;
    far.mount.remove_arguments(&["--endpoint", &provider.endpoint()]);
    far.remount_empty()?;
    far.expect("before", &before)?;
    far.expect("after", &after)?;
    ensure!(far.server.blobs("volume")? == left_behind, "the old provider is still used");
    far.finish()
}

fn keys(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "keys")?;
    let key = scratch.path().join("key");
    let source = format!("file:{}", key.display());
    write_key(&key, &[("first", 1)])?;
    let mut far = RemoteVolume::with(lab, "keys", &["--store-key", &source])?;
    let (url, endpoint) = (far.server.url("volume"), far.server.endpoint());
    let list = |far: &RemoteVolume| {
        far.mount.program().args(["store", "keys", &url, "--endpoint", &endpoint, "--key", &source]).run()
    };
    for ring in [&[("second", 2), ("first", 1)][..], &[("third", 3), ("second", 2), ("first", 1)]] {
        far.mount.stop()?;
        write_key(&key, ring)?;
        far.mount.start()?;
        far.file("file", 100_000 * ring.len())?;
        far.flush(lab)?;
    }
    let listed = list(&far)?;
    ensure!(listed.code == 0 && listed.out.contains("needed by files, snapshots or kept backups"), "{listed:?}");
    write_key(&key, &[("third", 3), ("first", 1)])?;
    let listed = list(&far)?;
    ensure!(listed.code == 1 && listed.out.contains("missing from the source"), "{listed:?}");

    write_key(&key, &[("third", 3), ("second", 2), ("first", 1)])?;
    far.mount.program().arg("gc").arg(far.mount.point()).ok()?;
    let listed = list(&far)?;
    ensure!(listed.code == 0 && listed.out.contains("not needed any more"), "{listed:?}");
    far.finish()
}

fn zone_key(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "keys")?;
    let key = scratch.path().join("key");
    let store = format!("file://{}/store", scratch.path().display());
    let source = format!("file:{}", key.display());
    write_key(&key, &[("first", 1)])?;
    let node = Node::new(lab, "owner")?;
    fs::create_dir_all(&node.zone)?;
    let mut cluster = Cluster::of(vec![node], &["--store", &store, "--store-key", &source])?;
    let all = [("third", 3), ("second", 2), ("first", 1)];
    for (ring, is_whole) in [(&all[1..], true), (&all, true), (&[all[0], all[2]], false), (&all, true)] {
        let owner = cluster.at_mut(0)?;
        owner.stop()?;
        write_key(&key, ring)?;
        owner.start_again()?;
        if ring == &all[1..] {
            fs::write(owner.path("file"), "content")?;
        }
        let flushed = owner.command("flush --mount .").run()?;
        ensure!((flushed.code == 0) == is_whole, "with {ring:?}: {flushed:?}");
        let listed = owner.ok(&format!("restore {store} --store-key {source} --list"))?;
        ensure!(listed.trim_end().ends_with("complete") == is_whole, "with {ring:?}: {listed}");
    }
    Ok(())
}

fn dropped_settings(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "dropped")?;
    let address = nexus_harness::ports::address()?;
    let flags = ["-o", "hard", "--serve", &address];
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&flags);
    for is_given in [true, true, false, false] {
        if !is_given {
            mount.remove_arguments(&flags);
        }
        mount.start()?;
        mount.stop()?;
    }
    let log = mount.log()?;
    let warnings =
        Vec::from_iter(log.lines().filter(|line| line.contains("WARN") && line.contains("the last mount had")));
    ensure!(matches!(warnings[..], [only] if only.contains("--serve, -o hard")), "the warnings are {warnings:?}");
    Ok(())
}
