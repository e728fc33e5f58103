//! The change feed of `zone watch`, from the local node and from another member.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use serde_json::Value;

/// A running `zone watch` and its output lines.
pub struct Watcher {
    child: Child,
    lines: Receiver<String>,
}

impl Watcher {
    pub fn begin(lab: &Lab, arguments: &[&str]) -> Check<Watcher> {
        let mut child = Command::new(&lab.binary)
            .args(["zone", "watch"])
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let (Some(out), Some(output)) = (child.stdout.take(), child.stderr.take()) else { fail!("no pipes") };
        let (sender, lines) = channel();
        // Wait until it prints its starting index, or it could miss the first changes.
        let mut first = String::new();
        if !arguments.contains(&"--json") {
            BufReader::new(output).read_line(&mut first)?;
            ensure!(first.starts_with("watching from "), "{first}");
        }
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Watcher { child, lines })
    }

    pub fn next(&self) -> Check<String> {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => Ok(line),
            Err(_) => fail!("no change was reported"),
        }
    }

    /// Waits for a line that ends with `end`, and returns its resume index.
    pub fn await_line(&self, end: &str) -> Check<u64> {
        loop {
            let line = self.next()?;
            ensure!(!line.contains("missed"), "{line}");
            if line.ends_with(end) {
                return match line.split_whitespace().next().and_then(|next| next.parse().ok()) {
                    Some(next) => Ok(next),
                    None => fail!("{line}"),
                };
            }
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Every node's changes are reported in order, locally and by another member, and a watch can resume.
pub fn reports_changes(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let place = b.zone.display().to_string();
    let here = Watcher::begin(lab, &[&place])?;
    let there = Watcher::begin(lab, &[&place, "--member", &a.member()?])?;
    let work = |node: &Node, name: &str| -> Check {
        fs::create_dir(node.path(name))?;
        fs::write(node.path(name).join("file"), "x")?;
        fs::rename(node.path(name).join("file"), node.path(name).join("renamed"))?;
        fs::remove_file(node.path(name).join("renamed"))?;
        Ok(())
    };
    work(a, "of a")?;
    work(b, "of b")?;
    let mut begin = 0;
    for watching in [&here, &there] {
        for name in ["of a", "of b"] {
            let made = watching.await_line(&format!("  made  {name}"))?;
            begin = if name == "of a" { made } else { begin };
            watching.await_line(&format!("  made  {name}/file"))?;
            watching.await_line(&format!("  removed  {name}/file"))?;
            watching.await_line(&format!("  made  {name}/renamed"))?;
            watching.await_line(&format!("  removed  {name}/renamed"))?;
        }
    }
    // Resume from an index, with JSON output.
    let from = begin.to_string();
    let again = Watcher::begin(lab, &[&place, "--from", &from, "--json", "--count", "1", "--member", &a.member()?])?;
    let change: Value = status::parse(&again.next()?)?;
    let field = |name| change.get(name).and_then(Value::as_str);
    ensure!(field("path") == Some("of a/file") && field("change") == Some("made"), "{change}");
    // Changes that have left the feed are reported as missed. Filling it takes long, and a unit test has a small one.
    if !lab.brief {
        for number in 0..4500 {
            fs::create_dir(a.path(&format!("many {number}")))?;
        }
        let late = Watcher::begin(lab, &[&place, "--from", &from, "--json", "--count", "1"])?;
        let line = late.next()?;
        ensure!(line.contains("missed"), "{line}");
    }
    drop((here, there, again));
    let none = b.mount.program().args(["zone", "watch"]).arg(b.mount.point()).run()?;
    ensure!(none.code != 0 && none.err.contains("in no zone"), "{none:?}");
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
