//! A node that has lost a zone's content files, but not its metadata.

use std::fs;
use std::path::{Path, PathBuf};

use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;

/// All content files in a data directory: segments and sealed blobs.
fn content_files(dir: &Path) -> Check<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() && !["log", "meta", "mirror", "zones", "sums"].contains(&name.as_str()) {
            found.extend(content_files(&path)?);
        } else if name.ends_with(".seg") || name.len() == 16 && name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            found.push(path);
        }
    }
    Ok(found)
}

/// The volume still mounts. Replicated content is read from other members and soon restored locally. Only content with
/// no replica gives EIO.
pub fn restored(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 2)?;
    let content = Random::new(5).bytes(48 << 20);
    fs::write(cluster.at(1)?.path("large"), &content)?;
    fs::write(cluster.at(1)?.path("small"), "small")?;
    cluster.agree(TIMEOUT)?;
    cluster.at_mut(1)?.stop()?;
    let files = content_files(cluster.at(1)?.mount.data())?;
    ensure!(!files.is_empty(), "there are no content files");
    for file in &files {
        fs::remove_file(file)?;
    }
    cluster.at_mut(1)?.mount.start()?;
    let lost = cluster.at(1)?;
    fs::write(lost.mount.point().join("outside"), "outside")?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(lost.path("small").exists()))?;
    expect(&lost.path("small"), b"small")?;
    expect(&lost.path("large"), &content)?;
    wait_until("the missing content is restored", TIMEOUT, || {
        Ok(lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out.contains("healthy"))
    })?;
    expect(&lost.path("large"), &content)?;
    ensure!(!content_files(lost.mount.data())?.is_empty(), "nothing was restored");
    cluster.agree(TIMEOUT)?;

    // Now without replicas.
    cluster.at(0)?.zone(&["replicas", "zone", "1"]).ok()?;
    fs::write(cluster.at(1)?.path("alone"), &content)?;
    fs::write(cluster.at(0)?.path("of the other"), "other")?;
    // The volume's own content must not be missing, so delete that file first.
    fs::remove_file(cluster.at(1)?.mount.point().join("outside"))?;
    cluster.at_mut(1)?.stop()?;
    for file in content_files(cluster.at(1)?.mount.data())? {
        fs::remove_file(file)?;
    }
    cluster.at_mut(1)?.mount.start()?;
    let lost = cluster.at(1)?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(lost.path("alone").exists()))?;
    let eio = Some(rustix::io::Errno::IO.raw_os_error());
    ensure!(errno(fs::read(lost.path("alone")).map(drop)) == eio, "reading a lost file did not give EIO");
    expect(&lost.path("of the other"), b"other")?;
    let output = lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out;
    ensure!(output.contains("content files of zones are missing"), "status does not say so: {output}");
    // Deleting the file clears the condition.
    fs::remove_file(lost.path("alone"))?;
    wait_until("nothing is missing any more", TIMEOUT, || {
        Ok(lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out.contains("healthy"))
    })?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// The disk acknowledged the content, and then lost it in a power failure.
pub fn lost_with_power(lab: &Lab) -> Check {
    const FILES: u64 = 20;
    let content = |number| Random::new(number).bytes(30_000);
    let mut cluster = Cluster::new(lab, 3)?;
    for number in 0..FILES {
        fs::write(cluster.at(1)?.path(&format!("{number}")), content(number))?;
    }
    // The content of a deleted file needs no repair.
    fs::write(cluster.at(1)?.path("gone"), content(FILES))?;
    fs::remove_file(cluster.at(1)?.path("gone"))?;
    cluster.at_mut(1)?.mount.kill()?;
    lose_all(cluster.at(1)?)?;
    cluster.at_mut(1)?.mount.start()?;
    let node = cluster.at(1)?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("0").exists()))?;
    for number in 0..FILES {
        expect(&node.path(&format!("{number}")), &content(number))?;
    }
    wait_until("the content is restored", TIMEOUT, || {
        let output = node.mount.log()?;
        Ok(output.contains("are restored")
            && node.mount.program().arg("status").arg(node.mount.point()).run()?.out.contains("healthy"))
    })?;
    // The restored content is readable without the other members.
    cluster.at_mut(0)?.stop()?;
    cluster.at_mut(2)?.stop()?;
    cluster.at_mut(1)?.mount.kill()?;
    cluster.at_mut(1)?.mount.start()?;
    let node = cluster.at(1)?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("0").exists()))?;
    for number in 0..FILES {
        expect(&node.path(&format!("{number}")), &content(number))?;
    }
    cluster.at_mut(0)?.mount.start()?;
    cluster.at_mut(2)?.mount.start()?;
    cluster.agree(TIMEOUT)?;

    // Without replicas the content is lost. Reads must fail rather than return zeros.
    cluster.at(1)?.zone(&["replicas", "zone", "1"]).ok()?;
    fs::write(cluster.at(1)?.path("alone"), content(FILES))?;
    cluster.at_mut(1)?.mount.kill()?;
    lose_all(cluster.at(1)?)?;
    cluster.at_mut(1)?.mount.start()?;
    let node = cluster.at(1)?;
    wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("alone").exists()))?;
    let eio = Some(rustix::io::Errno::IO.raw_os_error());
    ensure!(errno(fs::read(node.path("alone")).map(drop)) == eio, "reading a lost file did not give EIO");
    let says = |words: &str| Ok(node.mount.program().arg("status").arg(node.mount.point()).run()?.out.contains(words));
    ensure!(says("lost from this disk after a power failure")?, "status does not report the loss");
    // Deleting the files clears the condition. The older ones may have moved to unreplicated blobs meanwhile.
    fs::remove_file(node.path("alone"))?;
    (0..FILES).try_for_each(|number| fs::remove_file(node.path(&format!("{number}"))))?;
    wait_until("nothing is damaged any more", TIMEOUT, || says("healthy"))?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Zeroes all of a node's content files.
fn lose_all(node: &Node) -> Check {
    for file in content_files(node.mount.data())? {
        fs::write(&file, vec![0; fs::metadata(&file)?.len() as usize])?;
    }
    Ok(())
}
