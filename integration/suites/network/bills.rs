//! What a provider charges for without need: garbage that stays in a bucket, and repeated downloads.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use nexus_harness::cluster::Node;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::wait_until;
use serde_json::Value;

use super::fixture::{expect, write};
use super::site::{Owner, PREFIX, Site, TIMEOUT, URL, await_warning, tiny};
use crate::clouds::emulator::{Cloud, Emulator};

const FLUSH: &str = "flush --mount .";

pub fn refused_deletions(lab: &Lab, owner: Owner) -> Check {
    let site = Site::start(lab, owner, |mount| tiny(mount).with_options("backlog=1M"))?;
    let node = &site.node;
    write(&node.path("old"), 1, 600_000)?;
    node.ok(FLUSH)?;
    let garbage = site.server.blobs(PREFIX)?;
    let policy = site.server.dir().join("deny-deletions");
    fs::write(&policy, "")?;
    fs::remove_file(node.path("old"))?;
    wait_until("gc says that it cannot delete", TIMEOUT, || Ok(node.command("gc .").run()?.err.contains("denied")))?;
    let bytes = write(&node.path("new"), 2, 3 << 20).during("writing more than the backlog")?;
    node.ok(FLUSH)?;
    await_warning(node, "store_refuses_deletions")?;

    // After an outage, a zone probes its store before it uploads again.
    for name in ["first", "second"] {
        site.without_bucket(|| {
            fs::write(node.path(name), name)?;
            node.refuses(FLUSH, "no such bucket")
        })?;
        node.ok(FLUSH).during("after an outage")?;
    }
    let entries = fs::read_dir(site.server.dir().join("bucket").join(PREFIX))?.flatten();
    let probes = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("nexus-test")).count();
    ensure!(probes <= 1, "{probes} probes are left");
    let member = if owner == Owner::Zone { Some(site.join(lab, tiny)?) } else { None };

    fs::remove_file(policy)?;
    wait_until("the garbage and the warning are gone", TIMEOUT, || {
        node.ok("gc .")?;
        Ok(!garbage.iter().any(|path| path.exists())
            && status::condition(&node.mount, "store_refuses_deletions")?.is_none())
    })?;
    node.ok("evict zone")?;
    expect(&member.as_ref().unwrap_or(node).path("new"), &bytes)
}

pub fn versioning(lab: &Lab, owner: Owner) -> Check {
    let scratch = Scratch::new(&lab.scratch, "minio")?;
    let server = Emulator::start(lab, Cloud::Minio, &scratch)?;
    let mut node = owner.start(lab, &server.endpoint(), |mount| server.with_credentials(mount))?;
    let is_reported = |node: &Node| -> Check<bool> {
        write(&node.path("file"), 1, 1000)?;
        node.ok(FLUSH)?;
        let gc = node.command("gc .").run()?;
        gc.check()?;
        Ok(gc.err.contains("versioning"))
    };
    ensure!(!is_reported(&node)?, "a plain bucket is said to have versioning");
    server.bucket(
        "configure",
        &["versioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"],
    )?;
    ensure!(is_reported(&node)?, "gc does not say that it frees nothing");
    let warning = await_warning(&node, "store_keeps_versions")?;
    if owner == Owner::Volume {
        let tested = node.ok(&format!("store test {URL} --endpoint {}", server.endpoint()))?;
        ensure!(tested.contains(&warning), "{tested}");
    }

    // The advice is followed to the letter.
    let rule: Value = status::parse(warning.trim_start_matches(|letter| letter != '{'))?;
    let rules = format!("<LifecycleConfiguration><Rule>{}</Rule></LifecycleConfiguration>", to_xml(&rule));
    server.bucket("configure", &["lifecycle", &rules])?;
    node.stop()?;
    if owner == Owner::Zone {
        node.start_again()?
    } else {
        node.mount.start()?
    }
    ensure!(!is_reported(&node)?, "the rule does not end the warning");
    Ok(())
}

/// Converts a rule as the AWS command line does.
fn to_xml(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| format!("<{name}>{}</{name}>", to_xml(value))).collect()
        }
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The leader has no remote scrub, so the job must fall to one of the others, and move on when that one leaves.
pub fn one_scrubber(lab: &Lab) -> Check {
    let site = Site::start(lab, Owner::Zone, |mount| mount.with_options("scrub=local,scrub_interval=1s"))?;
    let first = site.join(lab, |mount| mount)?;
    let second = site.join(lab, |mount| mount)?;
    write(&site.node.path("file"), 1, 100_000)?;
    site.node.ok(FLUSH)?;
    let objects = site.server.blobs(PREFIX)?;
    let [object] = objects.as_slice() else { fail!("{objects:?}") };
    let request = format!("GET /{} ", object.strip_prefix(site.server.dir())?.display());
    let downloads = Arc::new(AtomicUsize::new(0));
    let counted = downloads.clone();
    site.proxy.observe(move || {
        let counted = counted.clone();
        let request = request.clone();
        Box::new(move |bytes: &[u8]| {
            if bytes.starts_with(request.as_bytes()) {
                counted.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    site.proxy.cut();
    let downloads_in_pass = |member: &Node| -> Check<bool> {
        let remount =
            |options: &str| member.program().arg("mount").arg(member.mount.point()).args(["-o", options]).ok();
        let progress = || fs::read_to_string(member.mount.data().join("scrub.remote")).unwrap_or_default();
        let before = progress();
        remount("remount,scrub=all,scrub_interval=1s,scrub_rate=1G")?;
        wait_until("a pass ends", TIMEOUT, || Ok(progress() != before && progress().starts_with("done")))?;
        remount("remount,scrub=off")?;
        Ok(downloads.swap(0, Ordering::Relaxed) > 0)
    };
    ensure!(downloads_in_pass(&first)?, "nobody scrubs");
    ensure!(!downloads_in_pass(&second)?, "a second member downloads the object too");
    second.ok("scrub .")?;
    ensure!(downloads.swap(0, Ordering::Relaxed) > 0, "a scrub on demand skips the object");
    first.ok("zone leave zone")?;
    ensure!(downloads_in_pass(&second)?, "nobody takes the job over");
    Ok(())
}
