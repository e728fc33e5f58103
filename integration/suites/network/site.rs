//! A directory whose content goes to a bucket behind a proxy, so that one case runs for volumes and zones alike.

use std::fmt;
use std::fs;
use std::time::Duration;

use nexus_harness::cluster::Node;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::proxy::Proxy;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::wait_until;

pub const PREFIX: &str = "site";
pub const URL: &str = "s3://bucket/site";
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Whose store the bucket is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Owner {
    Volume,
    Zone,
}

/// The directory is [`Node::zone`] in both cases.
pub struct Site {
    // Fields are dropped in this order.
    pub node: Node,
    pub proxy: Proxy,
    pub server: Server,
    pub scratch: Scratch,
    /// The proxy's URL.
    pub endpoint: String,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Owner {
    /// Starts a daemon that uses the service at `endpoint`. `configure` must add the credentials.
    pub fn start(self, lab: &Lab, endpoint: &str, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        let store = ["--store", URL, "--endpoint", endpoint];
        let node = Node::customised(lab, "site", |mount| match self {
            Owner::Volume => configure(mount.with_arguments(&store)),
            Owner::Zone => configure(mount),
        })?;
        fs::create_dir_all(&node.zone)?;
        if self == Owner::Zone {
            node.share().args(store).args(["--keep-backups", "0"]).ok()?;
        }
        Ok(node)
    }
}

impl Site {
    pub fn start(lab: &Lab, owner: Owner, configure: impl FnOnce(Mount) -> Mount) -> Check<Site> {
        let scratch = Scratch::new(&lab.scratch, "bucket")?;
        let server = Server::start(lab, &scratch)?;
        let proxy = Proxy::start(server.endpoint().trim_start_matches("http://"))?;
        let endpoint = format!("http://{}", proxy.address());
        let node = owner.start(lab, &endpoint, |mount| configure(server.credentials(mount)))?;
        Ok(Site { node, proxy, server, scratch, endpoint })
    }

    /// Starts a further member of the zone, with access.
    pub fn join(&self, lab: &Lab, configure: impl FnOnce(Mount) -> Mount) -> Check<Node> {
        let member = Node::customised(lab, "member", |mount| configure(self.server.credentials(mount)))?;
        member.join(&self.node.invite()?).args(["--endpoint", &self.endpoint]).ok()?;
        Ok(member)
    }

    /// Makes the bucket vanish while `during` runs. Unlike in other outages, requests then fail without retries.
    pub fn without_bucket<T>(&self, during: impl FnOnce() -> Check<T>) -> Check<T> {
        let bucket = self.server.dir().join("bucket");
        let aside = self.scratch.path().join("aside");
        fs::rename(&bucket, &aside)?;
        let result = during();
        fs::rename(aside, bucket)?;
        result
    }
}

/// Gives a daemon small objects and short intervals.
pub fn tiny(mount: Mount) -> Mount {
    mount.with_variable("NEXUS_TINY_SIZES", "1")
}

/// Waits for a condition that must leave the volume healthy, and returns its message.
pub fn await_warning(node: &Node, kind: &str) -> Check<String> {
    let mut message = None;
    wait_until(kind, TIMEOUT, || {
        message = status::condition(&node.mount, kind)?;
        Ok(message.is_some())
    })?;
    let problems = status::problems(&node.mount)?;
    ensure!(problems.is_empty(), "{problems:?}");
    Ok(message.unwrap_or_default())
}
