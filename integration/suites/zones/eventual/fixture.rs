//! The members of an eventual zone, as their users see them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::cluster::await_agreement;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::{status, tree};

/// The zone's directory on one member. It stays valid while the daemon is restarted.
pub struct Member {
    binary: PathBuf,
    pub dir: PathBuf,
}

/// Starts an eventual zone on loopback, whose members can all go offline.
pub fn start<const N: usize>(lab: &Lab) -> Check<(Cluster, [Member; N])> {
    let nodes = ["alice", "bob", "carol"].iter().take(N).map(|name| Node::new(lab, name));
    let cluster = Cluster::of(nodes.collect::<Check<_>>()?, &["--mode", "eventual"])?;
    let members = std::array::from_fn(|index| Member::new(lab, cluster.zone(index)));
    members.iter().try_for_each(Member::sync)?;
    Ok((cluster, members))
}

/// Makes the zone of `cluster` eventual, and waits until its members can all go offline.
pub fn members_of<const N: usize>(lab: &Lab, cluster: &Cluster) -> Check<[Member; N]> {
    cluster.make_eventual()?;
    Ok(std::array::from_fn(|index| Member::new(lab, cluster.zone(index))))
}

/// Waits until all members are online, and have the same digest and the same files.
pub fn converge(members: &[&Member]) -> Check {
    members.iter().try_for_each(|member| member.sync())?;
    await_agreement(TIMEOUT, || members.iter().map(|member| member.zone(&["digest", "zone"]).ok()).collect())?;
    let Some((first, others)) = members.split_first() else { fail!("no members") };
    for other in others {
        let mut differences = Vec::new();
        wait_until("all members show the same files", TIMEOUT, || {
            differences = match (tree::read(&first.dir), tree::read(&other.dir)) {
                (Ok(left), Ok(right)) => tree::differences(&left, &right, |_, _| true),
                (Err(stop), _) | (_, Err(stop)) => vec![stop.reason().to_owned()],
            };
            Ok(differences.is_empty())
        })
        .during(differences.join("; "))?;
    }
    Ok(())
}

/// Fails unless the command fails with `message`.
pub fn refuses(tool: Tool, message: &str) -> Check {
    let ended = tool.run()?;
    ensure!(ended.code != 0 && ended.err.contains(message), "expected {message:?}, got {ended:?}");
    Ok(())
}

/// Replaces a file's content, and syncs it.
pub fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

impl Member {
    pub fn new(lab: &Lab, dir: PathBuf) -> Member {
        Member { binary: lab.binary.clone(), dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn mount_point(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    /// A command that takes the mount point as its last argument.
    pub fn on_mount(&self, words: &[&str]) -> Tool {
        Tool::new(&self.binary).args(words).arg(self.mount_point())
    }

    /// A command that takes the zone's directory as its last argument.
    pub fn on_zone(&self, words: &[&str]) -> Tool {
        Tool::new(&self.binary).args(words).arg(&self.dir)
    }

    /// A `zone` subcommand.
    pub fn zone(&self, words: &[&str]) -> Tool {
        self.on_mount(&[&["zone"], words, &["--mount"]].concat())
    }

    /// A `zone` subcommand that takes a path in the zone.
    pub fn on_path(&self, words: &[&str], name: &str) -> Tool {
        Tool::new(&self.binary).arg("zone").args(words).arg(self.path(name))
    }

    /// Runs a script in the zone.
    pub fn run(&self, script: &str) -> Check<String> {
        Tool::shell(script).within(&self.dir).ok().during(script)
    }

    /// A value of `zone status --json`, or `Null`.
    pub fn status(&self, pointer: &str) -> Check<Value> {
        let zones: Value = status::parse(&self.zone(&["status", "zone", "--json"]).ok()?)?;
        Ok(zones.pointer(&format!("/0{pointer}")).cloned().unwrap_or_default())
    }

    pub fn conflicts(&self) -> Check<Vec<Value>> {
        status::parse(&self.zone(&["conflicts", "--json"]).ok()?)
    }

    pub fn sync(&self) -> Check {
        self.zone(&["sync", "--wait", "--timeout", "120s"]).ok().map(drop)
    }

    /// Catches up, and goes offline by hand.
    pub fn disconnect(&self) -> Check {
        self.sync()?;
        self.zone(&["offline"]).ok().map(drop)
    }

    /// Goes online, and waits for the merge.
    pub fn reconnect(&self) -> Check {
        self.zone(&["online"]).ok()?;
        self.sync()
    }

    pub fn await_offline(&self) -> Check {
        wait_until("the member is offline", TIMEOUT, || Ok(!self.status("/offline")?.is_null()))
    }

    /// Waits until the member reports a reason for not merging that contains `words`.
    pub fn await_problem(&self, words: &str) -> Check {
        let mut offline = Value::Null;
        wait_until(&format!("the problem mentions {words:?}"), TIMEOUT, || {
            offline = self.status("/offline")?;
            Ok(offline.get("problem").and_then(Value::as_str).is_some_and(|problem| problem.contains(words)))
        })
        .during(offline)
    }

    /// Waits until a file has this content.
    pub fn shows(&self, name: &str, content: impl AsRef<[u8]>) -> Check {
        let mut last = Ok(Vec::new());
        let waited = wait_until(&format!("{} has the expected content", self.path(name).display()), TIMEOUT, || {
            last = fs::read(self.path(name));
            Ok(last.as_ref().is_ok_and(|read| read == content.as_ref()))
        });
        waited.during(match last {
            Ok(read) => format!("read {} bytes, {:.200}", read.len(), read.escape_ascii().to_string()),
            Err(error) => error.to_string(),
        })
    }

    /// Waits until a name is gone.
    pub fn lacks(&self, name: &str) -> Check {
        wait_until(&format!("{name} is gone"), TIMEOUT, || Ok(!self.path(name).try_exists()?))
    }

    /// The names in the zone's root that match `STEM.conflict-*EXTENSION`.
    pub fn copies(&self, stem: &str, extension: &str) -> Check<Vec<String>> {
        let names = fs::read_dir(&self.dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<Check<Vec<_>>>()?;
        names.retain(|name| name.starts_with(&format!("{stem}.conflict-")) && name.ends_with(extension));
        Ok(names)
    }

    /// The name of the only conflict copy of a file in the zone's root.
    pub fn copy(&self, stem: &str, extension: &str) -> Check<String> {
        match <[String; 1]>::try_from(self.copies(stem, extension)?) {
            Ok([name]) => Ok(name),
            Err(names) => fail!("expected one conflict copy of {stem}{extension}, found {names:?}"),
        }
    }

    pub fn has_no_conflicts(&self) -> Check {
        let (records, copies) = (self.conflicts()?, self.run("find . -name '*.conflict-*'")?);
        ensure!(records.is_empty() && copies.is_empty(), "unexpected conflicts: {records:?} {copies}");
        Ok(())
    }
}
