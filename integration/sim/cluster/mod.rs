//! [`Cluster`]: the members and the store of one run, set up with the requests that the manual's commands send.

pub(crate) mod daemon;
pub(crate) mod faults;
pub(crate) mod files;
pub(crate) mod member;
pub(crate) mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use nexus::Settings;
use nexus::config::{BackupTimes, ByteSize, Compression, Environment, KeySource};
use nexus::zones::ZoneMode;
use nexus_control::{NewShare, StoreAccess, StorePlace, ZoneRequest, ZoneStoreSetup, calls};
use nexus_kernel::model::FsyncLevel;
use nexus_sim_os::{self as os, Host, HostSettings, Link};
use parking_lot::Mutex;

use self::daemon::Daemon;
use self::member::{Member, MountOptions};
use self::store::{BUCKET, REGION, Store};
use crate::run::{Required, violation};

/// The name of the zone.
pub(crate) const ZONE: &str = "app";
/// The directory that has all files. It is the zone, if there is one.
pub(crate) const TOP: &str = "/app";
pub(crate) const KEYS_VARIABLE: &str = "STORE_KEYS";
const NAMES: [&str; 3] = ["alice", "bob", "carol"];
const INVITATION_SECONDS: u64 = 3600;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Topology {
    /// One volume with a store.
    Lone,
    /// The README's eventual zone of two.
    Pair,
    /// An eventual zone of two members and a witness, with a store.
    Witnessed,
    /// A strong zone of three.
    Strong,
    /// A strong zone of two, with a store. Only scenarios use it.
    StrongPairWithStore,
}

impl Topology {
    /// Including a witness.
    pub(crate) fn member_count(self) -> usize {
        match self {
            Topology::Lone => 1,
            Topology::Pair | Topology::StrongPairWithStore => 2,
            Topology::Witnessed | Topology::Strong => 3,
        }
    }

    /// The first this many members have the files.
    pub(crate) fn full_member_count(self) -> usize {
        if self == Topology::Witnessed { 2 } else { self.member_count() }
    }

    pub(crate) fn is_eventual(self) -> bool {
        matches!(self, Topology::Pair | Topology::Witnessed)
    }

    pub(crate) fn has_store(self) -> bool {
        !matches!(self, Topology::Pair | Topology::Strong)
    }
}

/// How a cluster is built.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub topology: Topology,
    /// Whether the second member accepts no connections.
    pub has_nat: bool,
    /// Whether memtables, segments and batches are so small that a few files cross their limits.
    pub has_tiny_sizes: bool,
    /// What each link adds to a packet's way.
    pub delay: Duration,
    pub disk_bytes: u64,
    pub memory_bytes: u64,
    pub options: MountOptions,
    /// These three apply to the store of a lone volume. `None` is the product's default.
    pub backups: Option<BackupTimes>,
    pub fsync: Option<FsyncLevel>,
    pub compression: Option<Compression>,
    /// Whether that store is encrypted with the keys in the environment variable [`KEYS_VARIABLE`].
    pub is_encrypted: bool,
}

impl Setup {
    /// The product's defaults, on a local network.
    pub(crate) fn of(topology: Topology) -> Setup {
        Setup {
            topology,
            has_nat: false,
            has_tiny_sizes: false,
            delay: Link::default().delay,
            disk_bytes: 1 << 30,
            memory_bytes: 256 << 20,
            options: MountOptions { zone_timeout: Duration::from_secs(30), backlog_bytes: None },
            backups: None,
            fsync: None,
            compression: None,
            is_encrypted: false,
        }
    }

    /// The link of a member, or beyond their number that of the store, while no fault affects it.
    fn link(&self, member: usize) -> Link {
        Link { delay: self.delay, accepts_connections: !(self.has_nat && member == 1), ..Link::default() }
    }
}

pub(crate) struct Cluster {
    pub setup: Setup,
    pub members: Vec<Member>,
    store: Option<Store>,
    /// How many faults cut the packets from one host to another.
    cuts: Mutex<BTreeMap<(Host, Host), u32>>,
}

impl Cluster {
    /// Starts all members, and joins them.
    pub(crate) fn start(setup: Setup) -> Cluster {
        let cluster = Cluster::boot(setup);
        cluster.share();
        for member in 1..cluster.members.len() {
            cluster.join(member);
        }
        cluster.sync_all();
        cluster
    }

    /// Starts the members, each with an empty directory [`TOP`] of its own.
    pub(crate) fn boot(setup: Setup) -> Cluster {
        if setup.has_tiny_sizes {
            os::set_environment("NEXUS_TINY_SIZES", "1");
        }
        let store = setup.topology.has_store().then(|| Store::start(setup.link(NAMES.len())));
        let mut cluster = Cluster { setup, members: Vec::new(), store, cuts: Mutex::default() };
        let setup = cluster.setup.clone();
        for (index, name) in NAMES.into_iter().enumerate().take(setup.topology.member_count()) {
            let settings =
                HostSettings { name: name.to_owned(), disk_bytes: setup.disk_bytes, link: setup.link(index) };
            let host = Host::new(settings);
            let bucket = (setup.topology == Topology::Lone).then_some(BUCKET);
            let mut member = Member::new(name, host, cluster.config(host, bucket), setup.options);
            member.is_witness = index >= setup.topology.full_member_count();
            member.boot().required("create a volume");
            member
                .run(|daemon| daemon.fs.create_dir(TOP).and_then(|()| files::sync_parent(&daemon.fs, TOP)))
                .required("mkdir");
            cluster.members.push(member);
        }
        cluster
    }

    /// The configuration of a volume on a host, with its default store in a bucket or on its own disk.
    pub(crate) fn config(&self, host: Host, bucket: Option<&str>) -> nexus::Config {
        let mut settings = Settings {
            data: Some(host.directory().join("data")),
            memory: Some(ByteSize(self.setup.memory_bytes)),
            ..Settings::default()
        };
        if let Some(bucket) = bucket {
            settings.store = Some(Store::url(bucket));
            settings.endpoint = Some(self.store().endpoint());
            settings.region = Some(REGION.to_owned());
            settings.store_backup = self.setup.backups;
            settings.store_fsync = self.setup.fsync;
            settings.store_compression = self.setup.compression;
            settings.store_key = self.setup.is_encrypted.then(|| KeySource::Environment(KEYS_VARIABLE.to_owned()));
        }
        settings.resolve(&Environment::default()).required("resolve the settings")
    }

    pub(crate) fn store(&self) -> &Store {
        self.store.as_ref().expect("the topology has a store")
    }

    /// How a zone names its store in a bucket.
    pub(crate) fn store_place(&self, bucket: &str) -> StorePlace {
        StorePlace {
            url: Store::url(bucket).to_string(),
            endpoint: Some(self.store().endpoint()),
            region: Some(REGION.to_owned()),
            compression: None,
            key: None,
            credentials: None,
            profile: None,
            no_fencing: false,
        }
    }

    /// The members that have the files.
    pub(crate) fn full_members(&self) -> &[Member] {
        &self.members[..self.setup.topology.full_member_count()]
    }

    /// The members' hosts, and then the store's.
    fn hosts(&self) -> Vec<Host> {
        self.members.iter().map(|member| member.host).chain(self.store.iter().map(|store| store.host)).collect()
    }

    /// Makes the first member's directory a zone, unless it is alone.
    pub(crate) fn share(&self) {
        if self.setup.topology == Topology::Lone {
            return;
        }
        let mode = if self.setup.topology.is_eventual() { ZoneMode::Eventual } else { ZoneMode::Strong };
        let place = self.store.is_some().then(|| self.store_place(BUCKET));
        let shared = self.members[0].run(move |daemon| {
            let (inode, name) = (top_inode(daemon), ZONE.to_owned());
            let share =
                NewShare { inode, name, ttl_sec: INVITATION_SECONDS, replicas: None, open: false, mode, ids: None };
            let Some(place) = place else { return daemon.call(calls::share(share)) };
            daemon.call(calls::share_with_store(
                share,
                Box::new(ZoneStoreSetup { place, keep_backups_sec: None, keep_tiers: Vec::new() }),
            ))
        });
        shared.required("share");
    }

    /// Lets a member join on the first one's invitation. A full member approves the zone's store.
    pub(crate) fn join(&self, member: usize) {
        let is_witness = self.members[member].is_witness;
        let invite = move |daemon: &Daemon| daemon.call(calls::invite(ZONE.to_owned(), INVITATION_SECONDS, is_witness));
        let invitation = self.members[0].run(invite).required("invite");
        let endpoint = self.store.as_ref().map(Store::endpoint);
        let joined = self.members[member].run(move |daemon| {
            if is_witness {
                return daemon.call(calls::join_as_witness(invitation)).map(drop);
            }
            daemon.call(calls::join(Some(invitation), top_inode(daemon)))?;
            if endpoint.is_some() {
                let access = StoreAccess { endpoint, ..StoreAccess::default() };
                daemon.request(ZoneRequest::ApproveStore { name: ZONE.to_owned(), access })?;
            }
            Ok(())
        });
        joined.required("join");
    }

    /// Runs `zone sync --wait` on each member, and again once the later ones have merged.
    pub(crate) fn sync_all(&self) {
        if self.setup.topology != Topology::Lone {
            for member in self.full_members().iter().chain(self.full_members()) {
                member.run(|daemon| daemon.sync(Duration::from_secs(120))).required("get in sync");
            }
        }
    }

    /// Begins or ends one reason for which packets from a host to another are lost.
    fn set_cut(&self, from: Host, to: Host, is_cut: bool) {
        let mut cuts = self.cuts.lock();
        let reasons = cuts.entry((from, to)).or_default();
        *reasons = if is_cut { *reasons + 1 } else { *reasons - 1 };
        from.set_cut_to(to, *reasons > 0);
    }
}

pub(crate) fn top_inode(daemon: &Daemon) -> u64 {
    daemon.fs.metadata(TOP).required("find the top directory").file_id().0
}

/// Polls until something is true. The run fails if that takes longer than `limit`.
pub(crate) fn wait_until(what: &str, limit: Duration, mut is_done: impl FnMut() -> bool) {
    let deadline = os::now() + limit;
    while !is_done() {
        if os::now() > deadline {
            violation!(Scenario, "waited {limit:?} in vain until {what}");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
