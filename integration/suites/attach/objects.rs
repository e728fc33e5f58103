//! What other clients see of the objects that an attached bucket writes.

use std::fs;
use std::os::unix::fs::{DirEntryExt, MetadataExt};

use super::{Fixture, TIMEOUT, attachment_number, expect};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::is_mount_point;
use nexus_harness::s3::KEYS;
use nexus_harness::tool::{Tool, wait_until};

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("editing and renaming keep headers and metadata", headers),
        Case::new("only complete files are uploaded", complete),
        Case::new("times and an unusual prefix survive a remount", remounted),
    ]
}

/// A signed request for an object below the attached prefix.
fn request(bench: &Fixture, key: &str) -> Tool {
    let curl = Tool::new("curl").args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
    let curl = curl.args(["-u", &format!("{}:{}", KEYS.0, KEYS.1), "-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]);
    curl.arg(format!("{}/bucket/shared/{key}", bench.server.endpoint()))
}

fn headers(lab: &Lab) -> Check {
    const KEPT: [&str; 3] = ["content-type: text/x-own", "cache-control: no-store", "x-amz-meta-team: web"];
    let bench = Fixture::attached(lab)?;
    request(&bench, "a").args(["-X", "PUT", "-d", "one"]).args(KEPT.iter().flat_map(|header| ["-H", header])).ok()?;
    for (line, key, wanted) in [
        ("echo two >> a", "a", &KEPT[..]),
        ("mv a b.txt", "b.txt", &KEPT),
        ("sed -i s/one/three/ b.txt", "b.txt", &KEPT),
        ("head -c 9M /dev/zero | tee b.txt > /dev/null", "b.txt", &KEPT),
        ("echo new > page.html", "page.html", &["content-type: text/html"]),
    ] {
        Tool::shell(line).within(bench.mounted("")).ok()?;
        let head = request(&bench, key).arg("-I").ok()?;
        ensure!(wanted.iter().all(|header| head.lines().any(|found| found == *header)), "after {line}: {head}");
    }
    bench.finish()
}

fn complete(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    let program = "
import os, subprocess, threading
there = lambda name: os.environ['THERE'] + '/' + name
stored = lambda name: open(there(name)).read()
f = os.open('first', os.O_WRONLY | os.O_TRUNC)
os.close(os.dup(f))
subprocess.run(['printf', 'child '], stdout=f)
os.write(f, b'opener')
os.close(os.dup(f))
subprocess.run(['true'], stdout=f)
assert stored('first') == 'first', stored('first')
closer = threading.Thread(target=os.close, args=[f]); closer.start(); closer.join()
assert stored('first') == 'child opener', stored('first')
f = os.open('temporary', os.O_WRONLY | os.O_CREAT)
os.write(f, b'half'); os.rename('temporary', 'final')
assert not os.path.exists(there('temporary')) and not os.path.exists(there('final'))
os.fsync(f)
assert stored('final') == 'half'
subprocess.run(['printf', ' and rest'], stdout=f)
os.close(f)
";
    Tool::python(program).within(bench.mounted("")).env("THERE", bench.in_bucket("")).ok()?;
    // Detaching waits for the upload that began at RELEASE.
    bench.mount.program().arg("detach").arg(bench.mounted("")).ok()?;
    expect(&bench.in_bucket("final"), b"half and rest")?;
    bench.attach("bucket/shared", &[]).ok()?;
    let before = attachment_number(&bench, "/store/puts")?;
    Tool::shell("echo copied > ../source; cp ../source copy").within(bench.mounted("")).ok()?;
    let puts = attachment_number(&bench, "/store/puts")? - before;
    ensure!(puts == 1, "cp uploaded {puts} times instead of once");
    bench.finish()
}

fn remounted(lab: &Lab) -> Check {
    const PREFIX: &str = "März (1) 100%";
    let mut bench = Fixture::new(lab)?;
    bench.attach(&format!("bucket/shared/{PREFIX}"), &["--keep-mtime"]).ok()?;
    let copy = "mkdir source; echo a > source/a.txt; touch -d @1000000000.5 source/a.txt; rsync -a source/ data/";
    Tool::shell(copy).within(bench.mount.point()).ok()?;
    expect(&bench.in_bucket(PREFIX).join("a.txt"), b"a\n")?;
    bench.mount.program().arg("umount").arg(bench.mount.point()).ok()?;
    bench.mount.ended()?;
    (0..300).try_for_each(|number| fs::write(bench.in_bucket(PREFIX).join(number.to_string()), ""))?;
    bench.mount.start()?;
    wait_until("the bucket is attached again", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
    let entries = fs::read_dir(bench.mounted(""))?.collect::<Result<Vec<_>, _>>()?;
    ensure!(entries.len() == 301, "{} entries are listed", entries.len());
    for entry in entries.iter().step_by(50) {
        ensure!(entry.ino() == entry.metadata()?.ino(), "d_ino is not st_ino for {entry:?}");
    }
    drop(entries);
    let file = fs::metadata(bench.mounted("a.txt"))?;
    ensure!((file.mtime(), file.mtime_nsec()) == (1_000_000_000, 500_000_000), "the time is {}", file.mtime());
    bench.listens()?;
    bench.finish()
}
