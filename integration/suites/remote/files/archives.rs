//! `export` and `import`, against each other and against GNU tar and bsdtar.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::{s3, tree};

use crate::programs::copies::{make_sample, same};
use crate::snapshots::fixture::Fixture;

const STEPS: &str = include_str!("archives.sh");
const FOREIGN_ARCHIVES: &str = include_str!("foreign_archives.py");

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("archives: every kind of file survives import and export, mounted or not", round_trip),
        Case::new("archives: the formats of GNU tar and bsdtar are read, and both read ours", formats),
        Case::new("archives: those of ordinary tools import as GNU tar extracts them", |lab| {
            scripted(lab, "ordinary_tools")
        }),
        Case::new("archives: a refused or failed import leaves nothing behind", |lab| scripted(lab, "failures")),
        Case::new("archives: paths and snapshots are found", |lab| scripted(lab, "sources")),
        Case::new("archives: other clients do not disturb them", |lab| scripted(lab, "beside_other_clients")),
        Case::new("archives: a path in a view has the rights of its principal", |lab| scripted(lab, "views")),
        Case::new("archives: zones and buckets are exported or reported", mount_points).heavy(),
        Case::new("archives: a server's client is confined to its rights", on_a_server),
    ]
}

/// Runs a function of the script in the scratch directory.
fn step(lab: &Lab, fixture: &Fixture, name: &str) -> Check {
    let tool = Tool::new("bash").args(["-c", STEPS, "bash", name]).within(fixture.scratch.path()).timeout_s(300);
    let tool = tool.env("PROGRAM", &lab.binary).env("MNT", &fixture.root).env("DATA", fixture.mount.data());
    tool.env("FOREIGN_ARCHIVES", FOREIGN_ARCHIVES).ok().map(drop).during(name)
}

fn scripted(lab: &Lab, name: &str) -> Check {
    let fixture = Fixture::new(lab)?;
    step(lab, &fixture, name)?;
    fixture.finish()
}

fn is_sparse(file: &Path) -> Check {
    let bytes = fs::metadata(file)?.blocks() * 512;
    ensure!(bytes < 16 << 20, "{} takes {bytes} bytes", file.display());
    Ok(())
}

fn round_trip(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let sample = fixture.outside("sample");
    make_sample(&sample, lab.seed)?;
    step(lab, &fixture, "round_trip_mounted")?;
    fixture.mount.stop()?;
    step(lab, &fixture, "round_trip_unmounted")?;
    fixture.mount.start()?;
    for copy in [fixture.root.join("first"), fixture.root.join("second"), fixture.outside("back")] {
        same(&sample, &copy).and_then(|()| is_sparse(&copy.join("sparse"))).during(copy.display())?;
    }
    fixture.finish()
}

fn formats(lab: &Lab) -> Check {
    let fixture = Fixture::new(lab)?;
    step(lab, &fixture, "formats")?;
    let (plain, rich) = (fixture.outside("plain"), fixture.outside("rich"));
    let copies = ["gnu", "oldgnu", "sparse-0.0", "sparse-0.1"].map(|name| (&plain, fixture.root.join(name)));
    let with_attributes = [fixture.root.join("pax"), fixture.root.join("bsdtar"), fixture.outside("by-bsdtar")];
    for (original, copy) in copies.into_iter().chain(with_attributes.map(|copy| (&rich, copy))) {
        let differences = tree::differences(&tree::read(original)?, &tree::read(&copy)?, |a, b| a.mtime == b.mtime);
        ensure!(differences.is_empty(), "{}: {}", copy.display(), differences.join("; "));
        is_sparse(&copy.join("sparse"))?;
    }
    fixture.finish()
}

fn mount_points(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "archives")?;
    let server = s3::Server::start(lab, &scratch)?;
    let mut fixture = Fixture::with(lab, |mount| server.credentials(mount).with_options("listen=127.0.0.1:0"))?;
    for name in ["bucket", "zone"] {
        fs::create_dir(fixture.project.join(name))?;
    }
    fixture.ok(&format!("attach {} project/bucket --endpoint {}", server.url("objects"), server.endpoint()))?;
    fixture.ok("share project/zone")?;
    step(lab, &fixture, "mount_points_mounted")?;
    // Unlike umount(2), the command first unmounts the zone and the bucket.
    fixture.mount.program().arg("umount").arg(&fixture.root).ok()?;
    fixture.mount.ended()?;
    step(lab, &fixture, "mount_points_unmounted")?;
    fixture.mount.fsck()
}

fn on_a_server(lab: &Lab) -> Check {
    let server = Server::start(lab)?;
    let (editor, viewer) = (server.user("ann", "editor", "/")?, server.user("bob", "viewer", "/")?);
    let local = server.scratch.subdir("local")?;
    Tool::shell("mkdir d && echo one >d/a && ln d/a d/b && tar -cf in.tar d").within(&local).ok()?;
    let run = |token, line: &str| server.remote_command(token, line.split(' ')).within(&local);
    let denied = run(&viewer, "import / -f in.tar").run()?;
    ensure!(denied.code == 1 && denied.err.contains("cannot import d/a"), "{denied:?}");
    // The second import replaces the files of the first.
    for _ in 0..2 {
        run(&editor, "import /new -f in.tar").ok()?;
    }
    run(&viewer, "export / -f out.tar").ok()?;
    let found =
        Tool::shell("tar -xf out.tar && ls -A new/d && cat new/d/a && stat -c %h new/d/b").within(&local).ok()?;
    ensure!(found == "a\nb\none\n2\n", "{found:?}");
    server.finish([])
}
