//! Runs MooseFS with one master, three fully replicated chunkservers and three mounts.

use std::fs;
use std::path::{Path, PathBuf};

use nexus_bench::{Context, Failure, Role};

use super::Cluster;
use super::namespaces::{ADDRESS, Namespaces, wait};
use crate::interrupt::Interrupt;
use crate::subject::peers::{MOOSEFS, program};
use crate::subject::{Subject, kill};
use crate::worker::group::time_program;

const NODES: usize = 3;
/// The master's client port.
const MASTER_PORT: u16 = 9421;
/// The first chunkserver's port.
const PORT: usize = 9425;
/// The metadata file of an empty master.
const EMPTY: &str = "MFSM NEW";

/// The daemons and mounts. The mounts are dropped first.
pub struct Moose {
    mounts: Vec<Subject>,
    directory: PathBuf,
    namespaces: Namespaces,
}

impl Moose {
    /// Starts the cluster, with its state in `directory`.
    pub fn start(directory: &Path, interrupt: &Interrupt) -> Result<Self, Failure> {
        let mut moose =
            Moose { mounts: Vec::new(), directory: directory.to_owned(), namespaces: Namespaces::open(&[])? };
        let path = |name: &str| directory.join(name).display().to_string();
        moose.write("exports.cfg", "* / rw,alldirs,admin,maproot=0:0\n")?;
        moose.write("topology.cfg", "")?;
        moose.make("master")?;
        moose.write("master/metadata.mfs", EMPTY)?;
        let owner = "WORKING_USER = root\nWORKING_GROUP = root\n";
        let master = format!(
            "{owner}DATA_PATH = {}\nEXPORTS_FILENAME = {}\nTOPOLOGY_FILENAME = {}\n",
            path("master"),
            path("exports.cfg"),
            path("topology.cfg")
        );
        moose.write("master.cfg", &master)?;
        moose.daemon("mfsmaster", "master")?;
        wait("the master", interrupt, || moose.namespaces.listens(MASTER_PORT))?;
        for i in 0..NODES {
            let (name, chunks, list) = (format!("server{i}"), format!("chunks{i}"), format!("disks{i}.cfg"));
            moose.make(&name)?;
            moose.make(&chunks)?;
            moose.write(&list, &format!("{}\n", path(&chunks)))?;
            let server = format!(
                "{owner}DATA_PATH = {}\nHDD_CONF_FILENAME = {}\nMASTER_HOST = {ADDRESS}\nCSSERV_LISTEN_PORT = {}\n",
                path(&name),
                path(&list),
                PORT + i
            );
            moose.write(&format!("{name}.cfg"), &server)?;
            moose.daemon("mfschunkserver", &name)?;
        }
        for i in 0..NODES {
            let target = directory.join(format!("m{i}"));
            let mut client = moose.namespaces.with_network(&require_program("mfsmount")?);
            client.args(["-f", "-H", ADDRESS]).arg(&target);
            let name = MOOSEFS.name.to_owned();
            let column = nexus_bench::Subject { name, role: Role::Peer, transport: String::new() };
            let log = directory.join(format!("m{i}.log"));
            moose.mounts.push(Subject::mounted(column, target, &log, &mut client, interrupt)?);
        }
        moose.copies(interrupt)?;
        Ok(moose)
    }

    /// Sets the goal to three replicas, and waits until a probe file has them.
    fn copies(&self, interrupt: &Interrupt) -> Result<(), Failure> {
        let Some(root) = self.mounts.first().map(|mount| &mount.root) else { return Ok(()) };
        let mut goal = self.namespaces.with_network(&require_program("mfssetgoal")?);
        time_program(interrupt, goal.args(["-r", &NODES.to_string()]).arg(root))?;
        let probe = root.join("probe");
        wait("the chunkservers", interrupt, || {
            let mut info = self.namespaces.with_network(Path::new("mfsfileinfo"));
            let info = fs::write(&probe, "probe").is_ok().then(|| time_program(interrupt, info.arg(&probe)));
            let copies = info
                .and_then(Result::ok)
                .map_or(0, |(_, output)| String::from_utf8_lossy(&output.stdout).matches("status:VALID").count());
            if copies < NODES {
                // Try again with a new file, when more chunkservers have registered.
                let _ = fs::remove_file(&probe);
            }
            copies == NODES
        })?;
        fs::remove_file(&probe).during(|| "removing the probe".to_owned())
    }

    fn daemon(&self, program: &str, name: &str) -> Result<(), Failure> {
        let mut command = self.namespaces.inside(&require_program(program)?);
        command.arg("-c").arg(self.directory.join(format!("{name}.cfg"))).args(["-f", "start"]);
        self.namespaces.spawn_daemon(&mut command, &self.directory.join(format!("{name}.log")))
    }

    fn make(&self, name: &str) -> Result<(), Failure> {
        fs::create_dir(self.directory.join(name)).during(|| format!("creating {name}"))
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        fs::write(self.directory.join(name), text).during(|| format!("writing {name}"))
    }
}

fn require_program(name: &str) -> Result<PathBuf, Failure> {
    program(name).ok_or_else(|| Failure::new(format!("cannot find {name}")))
}

impl Cluster for Moose {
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
        let settings = self.directory.join(format!("server{victim}.cfg"));
        let process = self.namespaces.process_with(&settings.to_string_lossy());
        kill(process.ok_or_else(|| Failure::new("no such chunkserver"))?)
    }
}
