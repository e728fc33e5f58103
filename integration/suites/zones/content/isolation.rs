//! Members receive only their zone's content, never other data from the same blobs.

use std::fs;

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// Prints the matches of a regular expression in the memory of a process.
const SEARCH: &str = r"
import os, re, sys
memory, found = os.open(f'/proc/{sys.argv[1]}/mem', os.O_RDONLY), set()
for fields in [line.split() for line in open(f'/proc/{sys.argv[1]}/maps')]:
    if fields[1] == 'rw-p':
        start, end = (int(number, 16) for number in fields[0].split('-'))
        for at in range(start, end, 1 << 24):
            try:
                found.update(re.findall(sys.argv[2].encode(), os.pread(memory, min(end - at, 1 << 24), at)))
            except OSError:  # unmapped since
                break
for words in sorted(found):
    print(words.decode())
";

/// Small files share blobs, and members prefetch beyond the requested range, so neighbouring data could leak.
pub fn stays(lab: &Lab) -> Check {
    let (alice, bob) = (Node::new(lab, "alice")?, Node::new(lab, "bob")?);
    let (root, other) = (alice.mount.point().to_owned(), alice.mount.point().join("other"));
    fs::create_dir(&alice.zone)?;
    fs::create_dir(&other)?;
    let write = |when: &str| -> Check {
        for number in 0..3 {
            let name = format!("{when} {number}");
            fs::write(root.join(&name), format!("SECRET of the volume, {name}\n"))?;
            fs::write(root.join("zone").join(&name), format!("for all, {name}\n"))?;
            fs::write(other.join(&name), format!("SECRET of another zone, {name}\n"))?;
        }
        Ok(())
    };
    write("before")?;
    alice.mount.share(&other).ok()?;
    let mut cluster = Cluster::of(vec![alice, bob], &["--replicas", "1"])?;
    write("after")?;
    // After a restart, the blob grants are loaded from disk.
    cluster.at_mut(0)?.stop()?;
    cluster.at_mut(0)?.mount.start()?;
    wait_until("both zones are mounted", TIMEOUT, || {
        Ok(other.join("after 2").exists() && root.join("zone/after 2").exists())
    })?;
    write("later")?;
    let bob = cluster.at(1)?;
    for name in
        ["before", "after", "later"].iter().flat_map(|when| (0..3).map(move |number| format!("{when} {number}")))
    {
        expect(&bob.path(&name), format!("for all, {name}\n").as_bytes())?;
    }
    let found = |words: &str| Tool::python(SEARCH).arg(bob.mount.pid()?.to_string()).arg(words).ok();
    ensure!(
        !found("for all, before")?.is_empty(),
        "the search does not find the zone's own content in the member's memory"
    );
    let secrets = found("SECRET [a-z0-9, ]*")?;
    ensure!(secrets.is_empty(), "a member received:\n{secrets}");
    cluster.finish()
}
