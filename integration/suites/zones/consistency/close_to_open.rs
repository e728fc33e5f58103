//! Close-to-open consistency between nodes.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::zones::{Cluster, TIMEOUT};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

const BLOCK: usize = 128 << 10;
const BLOCKS: usize = 24;

/// A closed file is complete when another node opens it, even if that node is only just learning of its name.
pub fn closed(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let content = vec![b'n'; 5000];
    let files = lab.shorten(300, 600);
    for number in 0..files {
        let name = format!("file {number}");
        // Each node writes long enough to become the leader.
        let writer = number * cluster.nodes.len() / files;
        for (index, node) in cluster.nodes.iter().enumerate().cycle().skip(writer).take(cluster.nodes.len()) {
            let path = node.zone.join(&name);
            if index == writer {
                fs::write(path, &content).during("write")?;
                continue;
            }
            // Avoid stat, which would make Linux refresh the size.
            let (open, mut read) = (File::open(path).during("open elsewhere")?, vec![0; content.len()]);
            let len = open.read_at(&mut read, 0).during("read a file closed on another node")?;
            ensure!(read == content, "{name} has {len} bytes elsewhere instead of {}", content.len());
        }
    }
    Ok(())
}

/// Linux discards a reply that crosses an invalidation. A read that has asked for the new size must still not end at
/// the old one.
pub fn while_attributes_change(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [writer, reader] = cluster.nodes.as_slice() else { fail!("there are not two nodes") };
    let content = vec![b'n'; 5000];
    for number in 0..lab.shorten(100, 200) {
        let name = format!("file {number}");
        let (written, elsewhere) = (writer.zone.join(&name), reader.zone.join(&name));
        let mut file = File::create(&written).during("create")?;
        ensure!(fs::metadata(&elsewhere).during("stat elsewhere")?.len() == 0, "{name} is not empty at first");
        file.write_all(&content).during("write")?;
        drop(file);
        let (is_done, mut read) = (AtomicBool::new(false), vec![0; content.len()]);
        let len = std::thread::scope(|scope| {
            let change = || {
                let mut modes = [0o600, 0o644].into_iter().cycle().take_while(|_| !is_done.load(Ordering::SeqCst));
                modes.try_for_each(|mode| fs::set_permissions(&written, Permissions::from_mode(mode)))
            };
            let changer = scope.spawn(change);
            let len = File::open(&elsewhere).and_then(|open| open.read_at(&mut read, 0));
            is_done.store(true, Ordering::SeqCst);
            changer.join().unwrap_or_else(|_| Err(io::Error::other("chmod panicked"))).and(len)
        })
        .during("read a file while another node changes its mode")?;
        // The log tells whether the read barrier has timed out.
        let log = || reader.mount.log_tail();
        ensure!(read == content, "{name} has {len} bytes elsewhere instead of {}: {}", content.len(), log());
    }
    Ok(())
}

/// Writes the even blocks of a file and then the odd ones. Other nodes read each block as soon as it is synced.
pub fn out_of_order(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [writer, readers @ ..] = cluster.nodes.as_slice() else { fail!("there are no nodes") };
    for round in 0..6 {
        let name = format!("file {round}");
        let file = File::create(writer.zone.join(&name)).during("create")?;
        for index in (0..BLOCKS).step_by(2).chain((1..BLOCKS).step_by(2)) {
            let (block, at) = (vec![1 + index as u8; BLOCK], (index * BLOCK) as u64);
            file.write_all_at(&block, at).and_then(|()| file.sync_all()).during("write a block")?;
            for reader in readers {
                let mut read = vec![0; BLOCK];
                let open = File::open(reader.zone.join(&name)).during("open elsewhere")?;
                open.read_exact_at(&mut read, at).during("read a block elsewhere")?;
                ensure!(read == block, "block {index} of {name} has wrong content");
            }
        }
    }
    Ok(())
}

/// One node rotates a log that is open on another. Opening the name there must give the new file.
pub fn renamed_while_open(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [here, there] = cluster.nodes.as_slice() else { fail!("there are not two nodes") };
    for round in 0..40 {
        let (name, is_replaced) = (format!("log {round}"), round % 2 == 0);
        let (log, other, mark) = (here.zone.join(&name), there.zone.join(&name), format!("mark {round}"));
        fs::write(&log, "old").during("write")?;
        let held = File::open(&log).during("open")?;
        if is_replaced {
            let new = there.zone.join("new");
            fs::write(&new, "new").and_then(|()| fs::rename(&new, &other)).during("replace elsewhere")?;
        } else {
            fs::rename(&other, there.zone.join(format!("{name}.1"))).during("rename elsewhere")?;
            fs::write(&other, "new").during("create a new log elsewhere")?;
        }
        fs::write(there.zone.join(&mark), "").during("write a mark")?;
        wait_until("the mark is seen", TIMEOUT, || Ok(here.zone.join(&mark).exists()))?;

        let mut again = OpenOptions::new().append(true).open(&log).during("open by its name")?;
        again.write_all(b" line").during("append")?;
        drop(again);
        let found = fs::read_to_string(&other).during("read elsewhere")?;
        ensure!(found == "new line", "round {round}: the append did not reach the new log, which holds {found:?}");
        let mut old = vec![0; 10];
        let len = held.read_at(&mut old, 0).during("read the old one")?;
        ensure!(old.get(..len) == Some(b"old"), "round {round}: the file that was open has changed");
        // The old file can still be reopened through /proc.
        let same = File::open(format!("/proc/self/fd/{}", held.as_raw_fd())).during("reopen through /proc")?;
        ensure!(same.metadata()?.ino() == held.metadata()?.ino(), "round {round}: that is another file");
    }
    Ok(())
}

/// Directories and symlinks are swapped as in a deployment, and used on another node at once.
pub fn paths(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    Tool::python(include_str!("paths.py")).args(cluster.nodes.iter().map(|node| &node.zone)).ok().map(drop)
}
