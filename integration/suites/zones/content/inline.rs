//! Small content that travels in its log entry.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use super::replication::mirrored;
use crate::zones::{Cluster, Node, TIMEOUT, expect};

const FILES: usize = 20;
const WORDS: &str = "text of a small file";

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("inline: content survives its writer, an absent holder and a power cut", absent_holder),
        Case::new("inline: a witness that joins later gets no content", later_witness),
    ]
}

fn text(number: usize) -> String {
    format!("{WORDS} {number}\n").repeat(100)
}

fn has_text(node: &Node, dir: &str) -> Check<bool> {
    Ok(Tool::new("grep").args(["-rqF", WORDS]).arg(node.mount.data().join(dir)).run()?.code == 0)
}

/// Writes until content travels in the log, which takes the members' versions and one ordinary copy.
fn await_inline(writer: &Node, other: &Node) -> Check {
    wait_until("content is in the log of another member", TIMEOUT, || {
        fs::write(writer.path("first"), WORDS)?;
        has_text(other, "log")
    })
}

fn absent_holder(lab: &Lab) -> Check {
    let cluster = Cluster::on_disks(lab, 3, "", |number| (number > 0).then_some(512))?;
    let writer = cluster.at(0)?;
    await_inline(writer, cluster.at(1)?)?;
    fs::write(writer.path("large"), vec![1; 200_000])?;
    let holder = if mirrored(cluster.at(1)?.mount.data()) >= 200_000 { 1 } else { 2 };
    let survivor = 3 - holder;
    cluster.fail(holder)?;
    for number in 0..FILES {
        fs::write(writer.path(&number.to_string()), text(number))?;
    }
    cluster.fail(0)?;
    cluster.fail(survivor)?;

    cluster.recover(1..3)?;
    for node in [cluster.at(survivor)?, cluster.at(holder)?] {
        wait_until("the two have a quorum", TIMEOUT, || Ok(fs::write(node.path("after"), "after").is_ok()))?;
        for number in 0..FILES {
            expect(&node.path(&number.to_string()), text(number).as_bytes())?;
        }
    }
    cluster.recover(0..1)?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn later_witness(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let writer = cluster.at(0)?;
    await_inline(writer, cluster.at(1)?)?;
    let mut witness = Node::new(lab, "witness")?;
    witness.on_volume(&["join", "--witness", &writer.invite()?]).ok()?;
    fs::write(writer.path("after"), text(0))?;
    expect(&cluster.at(1)?.path("after"), text(0).as_bytes())?;
    witness.stop()?;
    ensure!(!has_text(&witness, ".")?, "the witness has the text of a file");
    cluster.finish()
}
