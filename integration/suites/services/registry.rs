//! Loading and unloading services.

use std::io::Write;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use rustix::io::Errno;
use serde_json::Value;

use super::dir::fails_with;
use super::events::text;
use super::fixture::Volume;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("without a service there is no database", no_database),
        Case::new("services load what they need and are remembered", dependencies),
        Case::new("unloading a service closes its views for good", closed_views),
    ]
}

/// Checks which services are loaded, apart from `usage-log`. `expected` is sorted.
fn has_loaded(volume: &Volume, expected: &[&str]) -> Check {
    let all = volume.json("service ls")?;
    let loaded =
        all.as_array().into_iter().flatten().filter(|service| service.get("loaded") == Some(&Value::Bool(true)));
    let mut names: Vec<&str> =
        loaded.map(|service| text(service, "/name")).filter(|name| *name != "usage-log").collect();
    names.sort_unstable();
    ensure!(names == expected, "the loaded services are {names:?}, not {expected:?}");
    Ok(())
}

fn no_database(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["dir/file"])?;
    volume.all(&["status .", "metrics .", "snapshot create dir"])?;
    volume.prints("whoami", &["owner", "admin"])?;
    has_loaded(&volume, &[])?;
    volume.restart()?;
    ensure!(!volume.mount.data().join("services").exists(), "the data directory has a services directory");
    volume.finish()
}

fn dependencies(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.refuses("service load nothing", "no service \"nothing\"")?;
    volume.prints("service load rebac", &["event-bus", "event-log", "auth", "rebac"])?;
    volume.prints("service load rebac", &["already"])?;
    volume.ok("user add bob")?;
    volume.restart()?;
    has_loaded(&volume, &["auth", "event-bus", "event-log", "rebac"])?;

    volume.prints("service unload auth", &["auth", "rebac"])?;
    volume.kill()?;
    volume.mount.start()?;
    has_loaded(&volume, &["event-bus", "event-log"])?;

    // A command loads what it needs, and the records are still there.
    volume.prints("user ls", &["bob"])?;
    has_loaded(&volume, &["auth", "event-bus", "event-log"])?;

    volume.ok("service unload event-bus")?;
    volume.root.create(&["unrecorded"])?;
    volume.restart()?;
    has_loaded(&volume, &[])?;
    volume.ok("service load event-log")?;
    let lines = volume.lines("--op create")?;
    ensure!(matches!(&*lines, [gap] if gap.contains(" gap")), "expected one gap, got {lines:?}");
    volume.finish()
}

fn closed_views(lab: &Lab) -> Check {
    let mut volume = Volume::new(lab)?;
    volume.root.create(&["team/file", "secret"])?;
    volume.all(&["user add bob", "grant bob editor team"])?;
    for service in ["namespaces", "rebac", "agents", "auth", "event-log", "event-bus"] {
        let view = volume.view("bob")?;
        view.shows(&["team/file"])?;
        let mut file = view.open_to_write("team/file")?;
        for step in [format!("service unload {service}"), "service load namespaces".to_owned()] {
            volume.ok(&step)?;
            fails_with(Errno::ACCESS, view.open("team/file")).during(&step)?;
            fails_with(Errno::ACCESS, view.open("secret")).during(&step)?;
            fails_with(Errno::ACCESS, view.open("")).during(&step)?;
            fails_with(Errno::ACCESS, file.write(b"x")).during(&step)?;
            volume.root.shows(&["team/file"])?;
        }
    }
    volume.finish()
}
