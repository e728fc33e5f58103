//! What a merge sends, and which times it changes.

use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use nexus::OpenOptions;
use nexus_kernel::Timestamp;

use super::eventual::HOME_UPLINK;
use super::{Scenario, save, sleep, start, try_read, try_save};
use crate::cluster::faults::Fault;
use crate::cluster::files::{Method, Save, random_bytes};
use crate::cluster::member::Member;
use crate::cluster::{Setup, Topology, wait_until};
use crate::run::{Required, require};
use crate::workload::absolute;

const AWAY: Fault = Fault::OfflineByHand { host: 0 };
const FILE_BYTES: usize = 24 << 20;

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("merge-sends-only-the-change", only_the_change),
        Scenario::new("merge-resumes-in-a-pair", |seed| resumes(seed, Topology::Pair)),
        Scenario::new("merge-resumes-with-a-witness", |seed| resumes(seed, Topology::Witnessed)),
        Scenario::new("merge-keeps-times-that-mislead-no-build", times),
    ]
}

/// A part of a large file changes offline: in place, and by saves of the whole file.
fn only_the_change(seed: u64) {
    const CHANGE: std::ops::Range<usize> = 3_000_001..3_010_001;
    let cluster = start(Setup::of(Topology::Pair));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    let mut bytes = random_bytes(seed, FILE_BYTES / 4).to_vec();
    save(alice, "image", bytes.clone());
    cluster.sync_all();
    for method in [None, Some(Method::Truncate), Some(Method::Rename)] {
        cluster.begin(AWAY);
        bytes[CHANGE].iter_mut().for_each(|byte| *byte = byte.wrapping_add(1));
        let change = bytes[CHANGE].to_vec();
        let saved = match method {
            Some(method) => try_save(alice, Save { method, ..Save::SYNCED }, "image", bytes.clone()),
            None => alice.run(move |daemon| {
                let mut file = OpenOptions::new().write(true).open(&daemon.fs, absolute("image"))?;
                file.seek(SeekFrom::Start(CHANGE.start as u64))?;
                file.write_all(&change)?;
                file.close()
            }),
        };
        saved.required("change the file");
        let before = alice.host.sent_bytes();
        cluster.end(AWAY);
        cluster.sync_all();
        require!(Acknowledged, try_read(bob, "image").required("read") == bytes, "{method:?}: bob has other bytes");
        let sent = alice.host.sent_bytes() - before;
        tracing::info!("{method:?}: the merge has sent {sent} bytes");
        require!(Converges, sent <= 2 * CHANGE.len() as u64 + (256 << 10), "{method:?}: the merge sends {sent} bytes");
    }
}

/// The link is down for a while when two thirds of a merge have crossed it.
fn resumes(seed: u64, topology: Topology) {
    let cluster = start(Setup::of(topology));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    let video = random_bytes(seed, FILE_BYTES);
    cluster.begin(AWAY);
    save(alice, "video", video.clone());
    cluster.begin(HOME_UPLINK);
    if topology.has_store() {
        // The upload to the bucket would count too.
        cluster.begin(Fault::Cut { host: 0, peer: topology.member_count() });
    }
    let before = alice.host.sent_bytes();
    let sent = || (alice.host.sent_bytes() - before) as f64 / FILE_BYTES as f64;
    cluster.end(AWAY);
    wait_until("most is sent", Duration::from_secs(120), || sent() > 0.66);
    cluster.during(Fault::Isolated { host: 0 }, || sleep([8.0, 20.0, 100.0][seed as usize % 3]));
    cluster.sync_all();
    require!(Acknowledged, try_read(bob, "video").required("read") == video, "bob has other bytes");
    tracing::info!("the merge has sent {:.2} times its size", sent());
    let is_little = sent() <= 1.2;
    require!(Converges, is_little, "the merge sends {:.2} times its size", sent());
}

fn modified(member: &Member, path: &str) -> Timestamp {
    let path = absolute(path);
    let time = member.run(move |daemon| daemon.fs.metadata(path).and_then(|metadata| metadata.modified()));
    time.required("get a file's time").into()
}

/// Alice edits offline. Bob builds after one of her edits, and before the other.
fn times(_: u64) {
    let cluster = start(Setup::of(Topology::Pair));
    let (alice, bob) = (&cluster.members[0], &cluster.members[1]);
    for (path, text) in [(".gitignore", "*.o\n"), ("early.c", "1\n"), ("late.c", "1\n"), ("both", "1\n2\n3\n4\n5\n")] {
        save(alice, path, text);
    }
    cluster.sync_all();
    cluster.begin(AWAY);
    let steps = [
        (alice, "new", "1\n"),
        (alice, "early.c", "2\n"),
        (bob, "early.o", "built\n"),
        (alice, "late.c", "2\n"),
        (alice, "both", "one\n2\n3\n4\n5\n"),
        (bob, "both", "1\n2\n3\n4\nfive\n"),
    ];
    let written = steps.map(|(member, path, text)| {
        sleep(2.0);
        save(member, path, text);
        (path, modified(member, path))
    });
    sleep(2.0);
    cluster.end(AWAY);
    cluster.sync_all();
    let (_, last) = written[written.len() - 1];
    for member in cluster.full_members() {
        for (path, before) in written {
            let after = modified(member, path);
            let is_right = if matches!(path, "early.c" | "both") { after > last } else { after == before };
            require!(Scenario, is_right, "on {}, the time of {path} went from {before:?} to {after:?}", member.name);
        }
    }
}
