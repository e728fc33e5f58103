//! A member whose clock is wrong.

use crate::zones::absences::conditions;
use crate::zones::{Cluster, Node};
use nexus_harness::failure::{Check, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// All three members name the same one, which also names itself.
pub fn named(lab: &Lab) -> Check {
    let Ok(library) = Tool::shell("ls /usr/lib/*/faketime/libfaketimeMT.so.1").ok() else {
        return Err(Stop::Skipped("needs libfaketime".into()));
    };
    let slow = Node::customised(lab, "slow", |mount| {
        let mount = mount.with_variable("LD_PRELOAD", library.trim()).with_variable("FAKETIME", "-300");
        mount.with_variable("FAKETIME_DONT_FAKE_MONOTONIC", "1").with_variable("NO_FAKE_STAT", "1")
    })?;
    let mut cluster = Cluster::of(vec![Node::new(lab, "alice")?, Node::new(lab, "bob")?, slow], &[])?;
    let id = cluster.at(2)?.member()?;
    for node in &cluster.nodes {
        for command in ["status", "doctor"] {
            let text = node.program().arg(command).arg(node.mount.point()).run()?.out;
            let lines: Vec<_> = text.lines().filter(|line| line.contains("the clock of")).collect();
            let [line] = lines.as_slice() else { fail!("{command}: {text}") };
            ensure!(line.contains(&id) && line.contains("s behind"), "{command}: {line}");
        }
    }
    let slow = cluster.at_mut(2)?;
    slow.stop()?;
    slow.mount.remove_variable("LD_PRELOAD");
    slow.start_again()?;
    let left = format!("{:?}", conditions(cluster.at(0)?)?);
    ensure!(!left.contains("member_clock_off"), "{left}");
    cluster.finish()
}
