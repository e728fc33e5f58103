//! Reading another member's files that lie among unrelated data.

use std::fs;

use crate::zones::{Cluster, Node, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::Tool;

/// The bytes that a member's open TCP connections have received.
fn received_bytes(node: &Node) -> Check<usize> {
    let owner = format!("pid={},", node.mount.pid()?);
    let sockets = Tool::shell("ss --tcp --info --numeric --processes --oneline").ok()?;
    let words = sockets.lines().filter(|line| line.contains(&owner)).flat_map(str::split_whitespace);
    Ok(words.filter_map(|word| word.strip_prefix("bytes_received:")?.parse::<usize>().ok()).sum())
}

/// A search fetches the files of its tree, and not the chunks around them.
pub fn search(lab: &Lab) -> Check {
    const FILES: usize = 400;
    const FILE_BYTES: usize = 10_000;
    let alice = Node::new(lab, "alice")?;
    let mut random = Random::new(3);
    let content = random.bytes(FILES * FILE_BYTES);
    let mut names = Vec::new();
    for (number, bytes) in content.chunks(FILE_BYTES).enumerate() {
        let dir = format!("tree/{}/{}", random.below(4), random.below(5));
        fs::create_dir_all(alice.path(&dir))?;
        let name = format!("{dir}/{number}");
        fs::write(alice.path(&name), bytes)?;
        fs::write(alice.path(&format!("other {number}")), [1; 6 * FILE_BYTES])?;
        names.push(name);
    }
    // Nothing in the tree's parent is worth prefetching.
    Tool::shell("mkdir .other && mv other* .other").within(&alice.zone).ok()?;
    let cluster = Cluster::of(vec![alice, Node::new(lab, "bob")?], &["--replicas", "1"])?;
    let bob = cluster.at(1)?;
    let before = received_bytes(bob)?;
    Tool::shell("tar -cf - tree | wc -c").within(&bob.zone).ok()?;
    let fetched = received_bytes(bob)?.saturating_sub(before);
    println!("        {fetched} bytes were fetched for {}", content.len());
    ensure!((content.len() / 2..4 * content.len()).contains(&fetched), "{fetched} bytes for {}", content.len());
    for (name, bytes) in names.iter().zip(content.chunks(FILE_BYTES)) {
        expect(&bob.path(name), bytes)?;
    }
    cluster.finish()
}
