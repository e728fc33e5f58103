//! The settings of a test run, and the file system under test that they describe.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::failure::{Check, Stop, ensure};
use crate::mount::Mount;
use crate::remote;
use crate::s3::Server;
use crate::scratch::Scratch;
use crate::snapshotter::Snapshotter;
use crate::tool::{Tool, wait_until};
use crate::transport::Transport;
use crate::tree::{self, Tree};

/// A cache so small that most reads go to the server.
const TINY_CACHE: &str = "4M";

/// The zone member whose mount is tested. It is not node 0, which creates the zone and is its first leader.
const IN_ZONE: usize = 1;

/// The name of the branch under test.
const BRANCH: &str = "tested";

/// The user whose view is under test.
const USER: &str = "tester";

/// The mount option that enables write delegation: a node acknowledges changes before it replicates them.
pub const ASYNC: &str = "zone_commit=async";
/// The mount option with which the changes to an open file commit when it is closed.
pub const CLOSE: &str = "zone_commit=close";
/// How long the members of a zone may take to converge.
const ZONE_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a test run. Every case receives them.
#[derive(Clone, Default)]
pub struct Lab {
    /// The daemon's binary.
    pub binary: PathBuf,
    /// The directory that has `COMMIT/nexus-fuse` of the last release, if that was built.
    pub releases: PathBuf,
    /// The `nexus-suite` binary, which also runs the storm's clients.
    pub runner: PathBuf,
    /// The directory with the pjdfstest and fsx binaries. Other tools are installed next to it.
    pub tools: PathBuf,
    /// A directory on the host file system for all temporary files.
    pub scratch: PathBuf,
    /// Test this directory instead of a mount, to see how the host file system behaves.
    pub host_dir: Option<PathBuf>,
    /// The FUSE transport. With `None` the daemon chooses.
    pub transport: Option<Transport>,
    /// Whether targets keep their content in an S3 server, behind a tiny cache. In a zone, that is the zone's store.
    pub store: bool,
    /// Whether targets are in a zone of three daemons.
    pub zone: bool,
    /// Whether that zone uses write delegation.
    pub zone_async: bool,
    /// Whether its members commit a file when it is closed.
    pub zone_close: bool,
    /// Whether that zone is eventual.
    pub zone_eventual: bool,
    /// Whether the member under test is offline until the target is finished.
    pub zone_offline: bool,
    /// Whether the model test sends its calls to all three members in turn.
    pub zone_spread: bool,
    /// Whether targets are a further mount of a volume that has three. The model test sends its calls to each in turn.
    pub further_mount: bool,
    /// Whether targets are a branch of the volume's root.
    pub branch: bool,
    /// Whether snapshots of targets are taken and removed continuously.
    pub snapshots: bool,
    /// Whether targets are the view of a user who has all rights.
    pub view: bool,
    /// Whether targets are the remote mount of an admin who has all rights.
    pub remote: bool,
    /// Whether that mount is of a branch, with a delegation and a disk cache.
    pub delegated: bool,
    /// Whether that delegation is recalled, and its connection is cut, at random.
    pub disturbed: bool,
    /// Whether targets are mounted with `-o writeback`.
    pub writeback: bool,
    /// Whether the services suite uses PostgreSQL and Valkey instead of SQLite and no cache.
    pub servers: bool,
    /// Whether to use the sizes and durations of a soak test.
    pub soak: bool,
    /// Whether to use the fewest rounds and smallest sizes, as `scripts/test` does without `--full`.
    pub brief: bool,
    /// The first seed of randomised tests.
    pub seed: u64,
    /// Overrides the duration of the suites that run for a fixed time.
    pub seconds: Option<u64>,
}

/// The file system under test: a fresh mount, or a fresh host directory in its place.
pub struct Target {
    root: PathBuf,
    elsewhere: Vec<PathBuf>,
    is_view: bool,
    history: History,
    mount: Option<Mount>,
    zone: Option<Cluster>,
    /// The server of which `mount` is a client.
    remote: Option<remote::Server>,
    // Dropped after the mount, which needs it until the end.
    _server: Option<Server>,
    scratch: Scratch,
    _stand_in: Option<Scratch>,
}

/// The state of a target that is a branch, or of which snapshots are taken.
#[derive(Default)]
struct History {
    /// What the branch's parent holds, and must keep.
    base: Option<Tree>,
    /// The program that takes snapshots, and the number of the next one.
    snapshots: Option<(PathBuf, u64)>,
    snapshotter: Option<Snapshotter>,
    delegation: Option<Delegation>,
}

/// The state of a target that is a delegated branch.
struct Delegation {
    proxy: Arc<remote::Proxy>,
    binary: PathBuf,
    /// The seed of the next faults, if there are any.
    seed: Option<u64>,
    disturber: Option<remote::Disturber>,
}

impl Lab {
    /// Creates a fresh target.
    pub fn target(&self, name: &str) -> Check<Target> {
        self.target_with(name, None)
    }

    /// Creates a fresh target with additional mount options.
    pub fn target_with(&self, name: &str, options: Option<&str>) -> Check<Target> {
        let scratch = Scratch::new(&self.scratch, name)?;
        if let Some(dir) = &self.host_dir {
            let stand_in = Scratch::new(dir, name)?;
            return Ok(Target {
                root: stand_in.path().to_owned(),
                elsewhere: Vec::new(),
                is_view: false,
                history: History::default(),
                mount: None,
                zone: None,
                remote: None,
                _server: None,
                scratch,
                _stand_in: Some(stand_in),
            });
        }
        if self.zone {
            let options = match (self.zone_async, self.zone_spread) {
                (true, _) => ASYNC,
                // Otherwise a node may see another node's change slightly late.
                (_, true) => "consistency=strict",
                (false, false) if self.zone_close => CLOSE,
                (false, false) => "",
            };
            let server = if self.store { Some(Server::start(self, &scratch)?) } else { None };
            let zone = match &server {
                Some(server) => Cluster::with_store(self, 3, server, |mount| {
                    let mount = mount.with_variable("NEXUS_TINY_SIZES", "1").with_options(options);
                    mount.with_arguments(&["--store-cache", TINY_CACHE])
                })?,
                None => Cluster::on_this_host(self, 3, options)?,
            };
            if self.zone_eventual {
                zone.make_eventual()?;
            }
            if self.zone_offline {
                zone.command(IN_ZONE, &["zone", "offline"]).ok()?;
            }
            let root = zone.zone(IN_ZONE);
            let others = (0..3).filter(|number| self.zone_spread && *number != IN_ZONE);
            let elsewhere = others.map(|number| zone.zone(number)).collect();
            return Ok(Target {
                root,
                elsewhere,
                is_view: false,
                history: History::default(),
                mount: None,
                zone: Some(zone),
                remote: None,
                _server: server,
                scratch,
                _stand_in: None,
            });
        }
        if self.remote {
            return self.remote_target(scratch, options.unwrap_or_default());
        }
        let server = if self.store { Some(Server::start(self, &scratch)?) } else { None };
        let mut mount = match &server {
            Some(server) => server.mount(self, &scratch, "volume")?.with_arguments(&["--store-cache", TINY_CACHE]),
            None => self.mount_on(&scratch.path().join("data"), &scratch)?,
        };
        let options: Vec<_> = options.into_iter().chain(self.writeback.then_some("writeback")).collect();
        if !options.is_empty() {
            mount = mount.with_options(&options.join(","));
        }
        let first = mount.point().to_owned();
        let (root, elsewhere) = match self.further_mount {
            true => (scratch.subdir("b")?, vec![first, scratch.subdir("c")?]),
            false if self.branch || self.view => (scratch.subdir("b")?, Vec::new()),
            false => (first, Vec::new()),
        };
        let history = History {
            base: self.branch.then(Tree::new),
            snapshots: self.snapshots.then(|| (self.binary.clone(), 0)),
            ..History::default()
        };
        let mut target = Target {
            root,
            elsewhere,
            is_view: self.view,
            history,
            mount: Some(mount),
            zone: None,
            remote: None,
            _server: server,
            scratch,
            _stand_in: None,
        };
        target.start()?;
        Ok(target)
    }

    fn remote_target(&self, scratch: Scratch, options: &str) -> Check<Target> {
        // A killed client keeps the next one from a delegation for as long as its lease.
        let lease: &[&str] = if self.delegated { &["--lease", "10s"] } else { &[] };
        let server = remote::Server::with(self, false, |daemon| daemon.with_arguments(lease))?;
        let mut options = format!("suid,dev,{options}");
        let mut history = History::default();
        if self.delegated {
            server.ok(&format!("branch create / {BRANCH}"))?;
            options += &format!(",branch={BRANCH},delegate,cache_dir={}", scratch.path().join("cache").display());
            let proxy = Arc::new(remote::Proxy::start(server.address())?);
            let seed = self.disturbed.then_some(self.seed);
            history.delegation = Some(Delegation { proxy, binary: self.binary.clone(), seed, disturber: None });
        }
        let address = history.delegation.as_ref().map_or(server.address(), |it| it.proxy.address());
        let mut client = server.prepare_client(address, &server.admin(USER)?, &options)?.with_transport(self.transport);
        client.start()?;
        ensure!(!client.log()?.contains("no delegation"), "the client has no delegation: {}", client.log()?);
        let mut target = Target {
            root: client.point().to_owned(),
            elsewhere: Vec::new(),
            is_view: false,
            history,
            mount: Some(client),
            zone: None,
            remote: Some(server),
            _server: None,
            scratch,
            _stand_in: None,
        };
        target.disturb();
        Ok(target)
    }

    /// Whether targets are the only mount of a local volume, with no store and no zone.
    pub fn is_plain(&self) -> bool {
        let is_indirect = self.further_mount || self.branch || self.view || self.remote;
        self.host_dir.is_none() && !self.store && !self.zone && !is_indirect
    }

    /// Prepares, but does not start, a mount of `data` with its mount point and log in `scratch`.
    pub fn mount_on(&self, data: &Path, scratch: &Scratch) -> Check<Mount> {
        self.needs_mount()?;
        if let Some(transport) = self.transport {
            transport.needed()?;
        }
        let mount = Mount::new(&self.binary, data, &scratch.subdir("mnt")?, &scratch.path().join("daemon.log"));
        Ok(mount.with_transport(self.transport))
    }

    /// Returns these settings with `transport`, unless they already name one.
    pub fn or_transport(&self, transport: Transport) -> Lab {
        Lab { transport: self.transport.or(Some(transport)), ..self.clone() }
    }

    /// Skips the case if a host directory is tested instead of a daemon.
    pub fn needs_mount(&self) -> Check {
        match self.host_dir {
            Some(_) => Err(Stop::Skipped("needs a mount".to_owned())),
            None => Ok(()),
        }
    }

    /// Skips the case unless `path`, relative to the tools' root directory, is installed.
    pub fn needs_tool(&self, path: &str) -> Check {
        match self.tools.with_file_name(path).exists() {
            true => Ok(()),
            false => Err(Stop::Skipped(format!("needs {path}, which scripts/test installs"))),
        }
    }

    /// Returns `brief` without `--full`, and `usual` otherwise.
    pub fn shorten<T>(&self, brief: T, usual: T) -> T {
        if self.brief { brief } else { usual }
    }

    /// Returns `long` in a soak test, and `short` otherwise.
    pub fn scale<T>(&self, short: T, long: T) -> T {
        if self.soak { long } else { short }
    }
}

/// Brings the member under test online, and checks that another member then has the same files.
fn merge_offline_changes(zone: &Cluster) -> Check {
    // `find` copes with paths longer than `PATH_MAX`, which pjdfstest creates.
    let list = "find . -printf '%p %y %m %U %G %l\\n' -type f -printf '%p %s %n\\n' -execdir cksum {} + | sort";
    let files = |number| Tool::shell(list).within(zone.zone(number)).ok();
    let before = files(IN_ZONE)?;
    zone.command(IN_ZONE, &["zone", "online"]).ok()?;
    zone.sync()?;
    wait_until("another member has the same files", ZONE_TIMEOUT, || Ok(files(0).is_ok_and(|files| files == before)))
}

impl Target {
    /// The directory under test.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The same directory on the other zone members or in the other mounts, if calls are spread over them.
    pub fn elsewhere(&self) -> &[PathBuf] {
        &self.elsewhere
    }

    /// A scratch directory on the host file system.
    pub fn outside(&self) -> &Path {
        self.scratch.path()
    }

    /// The mount, if there is one.
    pub fn mount(&mut self) -> Option<&mut Mount> {
        self.mount.as_mut()
    }

    /// Starts the daemon, and adds the further mounts.
    fn start(&mut self) -> Check {
        let Some(mount) = &mut self.mount else { return Ok(()) };
        self.remote.iter_mut().try_for_each(remote::Server::restart)?;
        mount.start()?;
        let first = mount.point().to_owned();
        let mut further = std::iter::once(&self.root).chain(&self.elsewhere).filter(|point| **point != first);
        match &mut self.history.base {
            None if self.is_view => {
                let command = |words: [&str; 3]| mount.program().within(&first).args(words);
                if !command(["user", "ls", "--json"]).ok()?.contains(USER) {
                    command(["user", "add", USER]).ok()?;
                    command(["grant", USER, "owner"]).arg(&first).ok()?;
                }
                mount.add(&self.root, &format!("as={USER}"))?;
            }
            None => further.try_for_each(|point| mount.add(point, ""))?,
            // Only the first start finds it empty: a tree has at least its root.
            Some(base) if base.is_empty() => {
                *base = tree::read(&first)?;
                mount.add_branch(Some(&first), BRANCH, &self.root)?;
            }
            Some(_) => mount.add_branch(None, BRANCH, &self.root)?,
        }
        let History { snapshots, snapshotter, .. } = &mut self.history;
        *snapshotter = snapshots.as_ref().map(|(binary, next)| Snapshotter::start(binary, &self.root, *next));
        self.disturb();
        Ok(())
    }

    /// Starts the faults of a delegation, if it is to have any.
    fn disturb(&mut self) {
        if let (Some(Delegation { proxy, binary, seed: Some(seed), disturber }), Some(server)) =
            (&mut self.history.delegation, &self.remote)
        {
            let binary = binary.clone();
            let data = server.daemon.data().to_owned();
            let open = move || Tool::new(&binary).args(["ls", "/", "--branch", BRANCH, "--mount"]).arg(&data);
            *seed += 1;
            *disturber = Some(remote::Disturber::start(proxy.clone(), *seed, open));
        }
    }

    /// Stops taking snapshots and causing faults, and checks that a branch has not changed its parent.
    fn pause(&mut self) -> Check {
        self.history.delegation.as_mut().and_then(|it| it.disturber.take()).map_or(Ok(()), remote::Disturber::stop)?;
        if let (Some(snapshotter), Some((_, next))) = (self.history.snapshotter.take(), &mut self.history.snapshots) {
            *next = snapshotter.stop()?;
        }
        if let (Some(base), Some(mount)) = (&self.history.base, &self.mount) {
            let differences = tree::differences(base, &tree::read(mount.point())?, |a, b| a.mtime == b.mtime);
            ensure!(differences.is_empty(), "the branch has changed its parent: {}", differences.join("; "));
        }
        Ok(())
    }

    /// Lets `prepare` create files in a directory, which the target then has. A branch is replaced by a new one that
    /// inherits them.
    pub fn inherit<T>(&mut self, prepare: impl FnOnce(&Path) -> Check<T>) -> Check<T> {
        if self.history.base.is_some() {
            self.pause()?;
        }
        let (Some(base), Some(mount)) = (&mut self.history.base, &mut self.mount) else { return prepare(&self.root) };
        let parent = mount.point().to_owned();
        mount.remove_branch(BRANCH, &self.root)?;
        let prepared = prepare(&parent)?;
        *base = tree::read(&parent)?;
        mount.add_branch(Some(&parent), BRANCH, &self.root).map(|()| prepared)
    }

    /// If the target is a branch, merges all of it, and lets `check` read and change the parent.
    pub fn merge<T>(&mut self, check: impl FnOnce(&Path) -> Check<T>) -> Check<Option<T>> {
        if self.history.base.is_some() {
            self.pause()?;
        }
        let (Some(base), Some(mount)) = (&mut self.history.base, &self.mount) else { return Ok(None) };
        mount.program().within(mount.point()).args(["merge", "--all", BRANCH]).ok()?;
        let checked = check(mount.point())?;
        *base = tree::read(mount.point())?;
        Ok(Some(checked))
    }

    /// Unmounts, runs fsck, and mounts again.
    pub fn remount(&mut self) -> Check {
        self.pause()?;
        if let Some(zone) = &self.zone {
            return zone.restart(IN_ZONE, false);
        }
        match &mut self.mount {
            Some(mount) => {
                mount.stop()?;
                self.remote.iter_mut().try_for_each(|server| server.daemon.stop())?;
                mount.fsck()?;
                self.start()
            }
            None => Ok(()),
        }
    }

    /// Kills the daemon with SIGKILL, runs fsck, and mounts again.
    pub fn kill_and_remount(&mut self) -> Check {
        self.pause()?;
        if let Some(zone) = &self.zone {
            return zone.restart(IN_ZONE, true);
        }
        match &mut self.mount {
            Some(mount) => {
                match &mut self.remote {
                    // The client sends again what the server has not made. Then it dies itself, with nothing left to send.
                    Some(server) if self.history.delegation.is_some() => {
                        server.daemon.kill()?;
                        server.restart()?;
                        std::fs::File::open(mount.point())?.sync_all()?;
                        mount.kill()?;
                        server.daemon.kill()?;
                    }
                    // A client batches changes, so only what it has sent must survive.
                    Some(server) => mount.stop().and_then(|()| server.daemon.kill())?,
                    None => mount.kill()?,
                }
                mount.fsck()?;
                self.start()
            }
            None => Ok(()),
        }
    }

    /// Unmounts, checks the log and runs fsck. Call it at the end of a case that passed.
    pub fn finish(mut self) -> Check {
        self.pause()?;
        if let Some(zone) = self.zone.take() {
            if zone.command(IN_ZONE, &["zone", "status", "zone", "--json"]).ok()?.contains("\"eventual\"") {
                merge_offline_changes(&zone)?;
            }
            zone.agree(ZONE_TIMEOUT)?;
            return zone.finish();
        }
        if let Some(server) = self.remote.take() {
            if self.history.delegation.is_some() {
                // It fails if the branch is incomplete.
                server.ok(&format!("merge {BRANCH} --exclude *"))?;
            }
            return server.finish(self.mount.take());
        }
        match &mut self.mount {
            Some(mount) => {
                mount.stop()?;
                mount.check_log()?;
                mount.fsck()
            }
            None => Ok(()),
        }
    }
}
