//! A bucket for a zone, the nodes that use it, and what they report about it.

use std::fs;
use std::path::PathBuf;

use nexus_harness::failure::{Check, During};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status::{self, ZoneStore};
use nexus_harness::tool::wait_until;
use serde_json::Value;

use crate::zones::{Cluster, Node, TIMEOUT};

/// The zone's prefix in the bucket.
const PREFIX: &str = "zone";

/// An S3 server with the store of one zone. Flags are given as words that are separated by spaces.
pub struct Bucket {
    pub server: Server,
    pub scratch: Scratch,
    lab: Lab,
}

impl Bucket {
    pub fn start(lab: &Lab) -> Check<Bucket> {
        let scratch = Scratch::new(&lab.scratch, "bucket")?;
        Ok(Bucket { server: Server::start(lab, &scratch)?, scratch, lab: lab.clone() })
    }

    pub fn url(&self) -> String {
        self.server.url(PREFIX)
    }

    /// The flag with which an operator approves this server.
    pub fn endpoint_flag(&self) -> String {
        format!("--endpoint {}", self.server.endpoint())
    }

    /// The store's URL, followed by the flag for its endpoint.
    pub fn location(&self) -> String {
        format!("{} {}", self.url(), self.endpoint_flag())
    }

    /// Starts a daemon with tiny sizes and the server's credentials.
    pub fn node(&self, name: &str) -> Check<Node> {
        self.customised_node(name, |mount| mount)
    }

    pub fn customised_node(&self, name: &str, with: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        Node::customised(&self.lab, name, |mount| with(self.server.credentials(tiny(mount))))
    }

    /// Starts a zone of `count` members that all have access. `flags` are for `share`.
    pub fn zone(&self, count: usize, flags: &str) -> Check<Cluster> {
        let nodes = ["alice", "bob", "carol"].iter().take(count).map(|name| self.node(name));
        self.share(nodes.collect::<Check<_>>()?, flags)
    }

    /// The first node shares its directory with this store and `flags`, and the others join with access.
    pub fn share(&self, nodes: Vec<Node>, flags: &str) -> Check<Cluster> {
        let url = self.url();
        let flags: Vec<&str> = ["--store", &url].into_iter().chain(flags.split_whitespace()).collect();
        Cluster::from(nodes).form(&flags, &["--endpoint", &self.server.endpoint()])
    }

    /// The command that restores the zone.
    pub fn restore_command(&self, flags: &str) -> String {
        format!("zone restore {} zone {} {flags}", self.url(), self.endpoint_flag())
    }

    /// Restores the zone on a new node, which has nothing but the bucket.
    pub fn restore(&self, flags: &str) -> Check<Node> {
        let node = self.node("restored")?;
        fs::create_dir(&node.zone)?;
        node.ok(&self.restore_command(flags))?;
        Ok(node)
    }

    /// The times of the kept backups, in seconds since 1970.
    pub fn backup_times(&self, node: &Node) -> Check<Vec<i64>> {
        let listed: Value = status::parse(&node.ok(&format!("zone restore {} --list --json", self.location()))?)?;
        Ok(serde_json::from_value(listed.get("backups").cloned().unwrap_or_default())?)
    }

    /// The object that names the store's owner and its fencing token.
    pub fn claim(&self) -> Check<String> {
        let path = self.server.dir().join(self.url().trim_start_matches("s3://")).join("NEXUS");
        Ok(fs::read_to_string(path)?)
    }

    /// The files of the objects that hold content.
    pub fn objects(&self) -> Check<Vec<PathBuf>> {
        self.server.blobs(PREFIX)
    }

    /// The total size of the objects that hold content.
    pub fn content_bytes(&self) -> Check<u64> {
        Ok(self.objects()?.iter().filter_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.len()).sum())
    }

    /// Collects garbage on `node` until the bucket has at most `limit` bytes of content.
    pub fn collect_down_to(&self, node: &Node, limit: u64) -> Check {
        let mut left = 0;
        wait_until(&format!("the bucket has at most {limit} bytes"), TIMEOUT, || {
            node.ok("gc .")?;
            left = self.content_bytes()?;
            Ok(left <= limit)
        })
        .during(format!("{left} bytes are left"))
    }
}

/// Gives a daemon small objects and short intervals, and hides the user's own credentials from it.
pub fn tiny(mount: Mount) -> Mount {
    mount.with_variable("NEXUS_TINY_SIZES", "1").with_variable("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
}

/// Lets `node` join the zone of `member`, and returns all that the command has printed.
pub fn join(member: &Node, node: &Node, flags: &str) -> Check<String> {
    let ended = node.command(&format!("join {} zone {flags}", member.invite()?)).run()?;
    ended.check().during("join")?;
    Ok(ended.out + &ended.err)
}

pub fn store_status(node: &Node) -> Check<ZoneStore> {
    status::parse(&node.ok("zone store zone --json")?)
}

/// Waits until what a node reports about the store meets `condition`.
pub fn await_store(node: &Node, what: &str, condition: impl Fn(&ZoneStore) -> bool) -> Check {
    let mut last = None;
    wait_until(what, TIMEOUT, || Ok(condition(last.insert(store_status(node)?)))).during(format!("{last:?}"))
}

/// Waits until all content is in the bucket, and is backed up.
pub fn flush(node: &Node) -> Check {
    node.command("flush --mount .").timeout_s(2 * TIMEOUT.as_secs()).ok().map(drop).during("flush")
}

fn conditions(node: &Node) -> Check<Vec<Value>> {
    let status = status::volume(&node.mount)?;
    Ok(serde_json::from_value(status.pointer("/health/conditions").cloned().unwrap_or_default())?)
}

/// Waits until `status` has a condition of this kind that names a zone.
pub fn await_condition(node: &Node, kind: &str) -> Check {
    let is_wanted = |condition: &Value| {
        condition.get("kind").is_some_and(|found| found == kind) && condition.get("zone").is_some_and(Value::is_string)
    };
    let mut last = Vec::new();
    wait_until(&format!("status reports {kind}"), TIMEOUT, || {
        last = conditions(node)?;
        Ok(last.iter().any(is_wanted))
    })
    .during(Value::from(last))
}

/// Waits until `status` has no error and no warning on any member.
pub fn await_health(cluster: &Cluster) -> Check {
    for node in &cluster.nodes {
        let mut last = Vec::new();
        wait_until("status reports nothing", TIMEOUT, || {
            last = conditions(node)?;
            Ok(last.is_empty())
        })
        .during(Value::from(last))?;
    }
    Ok(())
}
