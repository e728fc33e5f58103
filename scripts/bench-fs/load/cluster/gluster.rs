//! Runs GlusterFS with three fully replicated bricks and three mounts.

use std::fs;
use std::path::{Path, PathBuf};

use nexus_bench::{Context, Failure, Role};

use super::Cluster;
use super::namespaces::{ADDRESS, Namespaces, wait};
use crate::interrupt::Interrupt;
use crate::subject::peers::{GLUSTERFS, program};
use crate::subject::{Subject, kill};
use crate::worker::group::time_program;

const VOLUME: &str = "bench";
const NODES: usize = 3;

/// The daemons and mounts. The mounts are dropped first.
pub struct Gluster {
    mounts: Vec<Subject>,
    directory: PathBuf,
    namespaces: Namespaces,
}

impl Gluster {
    /// Starts the cluster, with its state in `directory`.
    pub fn start(directory: &Path, interrupt: &Interrupt) -> Result<Self, Failure> {
        let bind_mounts =
            [(directory.join("state"), "/var/lib/glusterd"), (directory.join("logs"), "/var/log/glusterfs")];
        let namespaces = Namespaces::open(&bind_mounts)?;
        let mut gluster = Gluster { mounts: Vec::new(), directory: directory.to_owned(), namespaces };
        let settings = directory.join("glusterd.vol");
        let text = "volume management\n type mgmt/glusterd\n option working-directory /var/lib/glusterd\n \
                    option transport-type socket\n option transport.socket.listen-port 24007\n \
                    option ping-timeout 0\n option event-threads 1\nend-volume\n";
        fs::write(&settings, text).during(|| format!("writing {}", settings.display()))?;
        let mut daemon = gluster.namespaces.inside(&require_program("glusterd")?);
        gluster.namespaces.spawn_daemon(daemon.args(["-N", "-f"]).arg(&settings), &directory.join("glusterd.log"))?;
        wait("glusterd", interrupt, || gluster.run_command(interrupt, &["pool", "list"]).is_ok())?;

        let bricks: Vec<String> = (0..NODES).map(|i| format!("{ADDRESS}:{}", gluster.brick(i).display())).collect();
        let count = NODES.to_string();
        let mut create = vec!["volume", "create", VOLUME, "replica", &count];
        create.extend(bricks.iter().map(String::as_str));
        create.push("force");
        gluster.run_command(interrupt, &create)?;
        gluster.run_command(interrupt, &["volume", "start", VOLUME])?;
        // Wait for the three bricks and the self-heal daemon.
        wait("the bricks", interrupt, || {
            let output = gluster.run_command(interrupt, &["volume", "status", VOLUME, "--xml"]);
            output.is_ok_and(|output| output.matches("<status>1</status>").count() > NODES)
        })?;
        for i in 0..NODES {
            let (target, log) = (directory.join(format!("m{i}")), directory.join(format!("m{i}.log")));
            let mut client = gluster.namespaces.with_network(&require_program("glusterfs")?);
            client.args(["-N", &format!("--volfile-server={ADDRESS}"), &format!("--volfile-id={VOLUME}"), "-l"]);
            client.arg(directory.join(format!("client{i}.log"))).arg(&target);
            let name = GLUSTERFS.name.to_owned();
            let column = nexus_bench::Subject { name, role: Role::Peer, transport: String::new() };
            gluster.mounts.push(Subject::mounted(column, target, &log, &mut client, interrupt)?);
        }
        Ok(gluster)
    }

    fn run_command(&self, interrupt: &Interrupt, arguments: &[&str]) -> Result<String, Failure> {
        let mut command = self.namespaces.inside(&require_program("gluster")?);
        let (_, output) = time_program(interrupt, command.arg("--mode=script").args(arguments))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn brick(&self, index: usize) -> PathBuf {
        self.directory.join(format!("b{index}"))
    }
}

fn require_program(name: &str) -> Result<PathBuf, Failure> {
    program(name).ok_or_else(|| Failure::new(format!("cannot find {name}")))
}

impl Cluster for Gluster {
    fn mount_points(&self) -> Vec<PathBuf> {
        self.mounts.iter().map(|mount| mount.root.clone()).collect()
    }

    fn processes(&self) -> Vec<u32> {
        self.namespaces.processes().into_iter().chain(self.mounts.iter().flat_map(Subject::processes)).collect()
    }

    fn victim(&self) -> Result<Option<usize>, Failure> {
        Ok(Some(NODES - 1))
    }

    fn kill(&mut self, victim: usize) -> Result<(), Failure> {
        let brick = self.brick(victim);
        let process = self.namespaces.process_with(&brick.to_string_lossy());
        kill(process.ok_or_else(|| Failure::new(format!("no process for {}", brick.display())))?)
    }
}
