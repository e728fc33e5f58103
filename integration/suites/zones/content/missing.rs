//! A node that has lost content files of a zone, and nothing else.

use std::fs;
use std::path::{Path, PathBuf};

use crate::zones::{Node, Nodes, PATIENCE, errno, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;

/// All content files in a data folder: segments and sealed blobs.
fn content_files(folder: &Path) -> Check<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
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

/// The volume is mounted all the same; what others have copies of is read from them, and is whole here
/// again soon. What nobody has gives EIO, and nothing else does.
pub fn made_up(lab: &Lab) -> Check {
    let mut nodes = Nodes::new(lab, 2)?;
    let content = Random::new(5).bytes(48 << 20);
    fs::write(nodes.at(1)?.path("large"), &content)?;
    fs::write(nodes.at(1)?.path("small"), "small")?;
    nodes.agree()?;
    nodes.at_mut(1)?.stop()?;
    let files = content_files(nodes.at(1)?.mount.data())?;
    ensure!(!files.is_empty(), "there are no content files");
    for file in &files {
        fs::remove_file(file)?;
    }
    nodes.at_mut(1)?.mount.start()?;
    let lost = nodes.at(1)?;
    fs::write(lost.mount.point().join("outside"), "outside")?;
    wait_until("the zone is mounted", PATIENCE, || Ok(lost.path("small").exists()))?;
    expect(&lost.path("small"), b"small")?;
    expect(&lost.path("large"), &content)?;
    wait_until("what is missing is written anew", PATIENCE, || {
        Ok(lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out.contains("healthy"))
    })?;
    expect(&lost.path("large"), &content)?;
    ensure!(!content_files(lost.mount.data())?.is_empty(), "nothing was written anew");
    nodes.agree()?;

    // Without copies.
    nodes.at(0)?.zone(&["replicas", "zone", "1"]).ok()?;
    fs::write(nodes.at(1)?.path("alone"), &content)?;
    fs::write(nodes.at(0)?.path("of the other"), "other")?;
    // Of the volume itself, content must be there.
    fs::remove_file(nodes.at(1)?.mount.point().join("outside"))?;
    nodes.at_mut(1)?.stop()?;
    for file in content_files(nodes.at(1)?.mount.data())? {
        fs::remove_file(file)?;
    }
    nodes.at_mut(1)?.mount.start()?;
    let lost = nodes.at(1)?;
    wait_until("the zone is mounted", PATIENCE, || Ok(lost.path("alone").exists()))?;
    let eio = Some(rustix::io::Errno::IO.raw_os_error());
    ensure!(errno(fs::read(lost.path("alone")).map(drop)) == eio, "a file of which nothing is left was read");
    expect(&lost.path("of the other"), b"other")?;
    let said = lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out;
    ensure!(said.contains("content files of zones are missing"), "status does not say so: {said}");
    // It goes with the file.
    fs::remove_file(lost.path("alone"))?;
    wait_until("nothing is missing any more", PATIENCE, || {
        Ok(lost.mount.program().arg("status").arg(lost.mount.point()).run()?.out.contains("healthy"))
    })?;
    nodes.agree()?;
    nodes.finish()
}

/// Its disk said that they were on it, and has lost them with its power.
pub fn lost_with_power(lab: &Lab) -> Check {
    const FILES: u64 = 20;
    let content = |number| Random::new(number).bytes(30_000);
    let mut nodes = Nodes::new(lab, 3)?;
    for number in 0..FILES {
        fs::write(nodes.at(1)?.path(&format!("{number}")), content(number))?;
    }
    // Nobody asks for that any more.
    fs::write(nodes.at(1)?.path("gone"), content(FILES))?;
    fs::remove_file(nodes.at(1)?.path("gone"))?;
    nodes.at_mut(1)?.mount.kill()?;
    lose_all(nodes.at(1)?)?;
    nodes.at_mut(1)?.mount.start()?;
    let node = nodes.at(1)?;
    wait_until("the zone is mounted", PATIENCE, || Ok(node.path("0").exists()))?;
    for number in 0..FILES {
        expect(&node.path(&format!("{number}")), &content(number))?;
    }
    wait_until("it is whole again", PATIENCE, || {
        let said = node.mount.log()?;
        Ok(said.contains("are whole again")
            && node.mount.program().arg("status").arg(node.mount.point()).run()?.out.contains("healthy"))
    })?;
    // What it has now does without the others.
    nodes.at_mut(0)?.stop()?;
    nodes.at_mut(2)?.stop()?;
    nodes.at_mut(1)?.mount.kill()?;
    nodes.at_mut(1)?.mount.start()?;
    let node = nodes.at(1)?;
    wait_until("the zone is mounted", PATIENCE, || Ok(node.path("0").exists()))?;
    for number in 0..FILES {
        expect(&node.path(&format!("{number}")), &content(number))?;
    }
    nodes.at_mut(0)?.mount.start()?;
    nodes.at_mut(2)?.mount.start()?;
    nodes.agree()?;

    // Without copies it is lost, which is told, and not zeros.
    nodes.at(1)?.zone(&["replicas", "zone", "1"]).ok()?;
    fs::write(nodes.at(1)?.path("alone"), content(FILES))?;
    nodes.at_mut(1)?.mount.kill()?;
    lose_all(nodes.at(1)?)?;
    nodes.at_mut(1)?.mount.start()?;
    let node = nodes.at(1)?;
    wait_until("the zone is mounted", PATIENCE, || Ok(node.path("alone").exists()))?;
    let eio = Some(rustix::io::Errno::IO.raw_os_error());
    ensure!(errno(fs::read(node.path("alone")).map(drop)) == eio, "a file was read that is lost");
    let says = |words: &str| Ok(node.mount.program().arg("status").arg(node.mount.point()).run()?.out.contains(words));
    ensure!(says("lost from this disk since its power was cut")?, "status does not tell of it");
    // It goes with the files; the others may have come to blobs without copies meanwhile.
    fs::remove_file(node.path("alone"))?;
    (0..FILES).try_for_each(|number| fs::remove_file(node.path(&format!("{number}"))))?;
    wait_until("nothing is damaged any more", PATIENCE, || says("healthy"))?;
    nodes.agree()?;
    nodes.finish()
}

/// Has the disk of a node forget all content.
fn lose_all(node: &Node) -> Check {
    for file in content_files(node.mount.data())? {
        fs::write(&file, vec![0; fs::metadata(&file)?.len() as usize])?;
    }
    Ok(())
}
