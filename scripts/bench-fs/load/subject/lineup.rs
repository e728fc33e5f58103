//! Selects the subjects from the command line, and starts each one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nexus_bench::{Context, Failure, Role};

use crate::Run;
use crate::interrupt::Interrupt;
use crate::machine;
use crate::subject::Subject;
use crate::subject::peers;

/// The paths of one subject.
struct Paths {
    target: PathBuf,
    data: PathBuf,
    log: PathBuf,
}

impl Paths {
    fn below(directory: &Path, name: &str) -> Paths {
        let path = |what: &str| directory.join(format!("{name}{what}"));
        Paths { target: path("-mount"), data: path("-data"), log: path(".log") }
    }

    fn make_data(&self) -> Result<(), Failure> {
        fs::create_dir_all(&self.data).during(|| format!("creating {}", self.data.display()))
    }
}

impl Run {
    /// Starts all subjects, with their data in `directory`. Nexus and the floor start once per transport. A peer that
    /// cannot start is reported and added to `failed`.
    pub fn subjects(
        &self,
        directory: &Path,
        transports: &[&str],
        interrupt: &Interrupt,
        failed: &mut Vec<String>,
    ) -> Result<Vec<Subject>, Failure> {
        let mut subjects = Vec::new();
        let mut keep_if_started = |started: Result<Subject, Failure>| match started {
            Ok(subject) => Ok(Some(subject)),
            Err(failure) => {
                interrupt.check()?;
                eprintln!("{failure}");
                failed.push(failure.to_string());
                Ok::<_, Failure>(None)
            }
        };
        let peers = if self.peers { &["bindfs", "juicefs"][..] } else { &[] };
        let extra = peers.iter().filter(|peer| !self.only.iter().any(|name| name == *peer));
        for name in self.only.iter().map(String::as_str).chain(extra.copied()) {
            match name {
                "nexus" | "writeback" | "floor" => {
                    for transport in transports {
                        subjects.push(self.start_builtin(
                            name,
                            transport,
                            transports.len() > 1,
                            directory,
                            interrupt,
                        )?);
                    }
                }
                "ext4" | "local" => {
                    subjects.push(Subject::directory(&self.local_name(), Paths::below(directory, name).data)?);
                }
                "bindfs" => subjects.extend(keep_if_started(bindfs(directory, interrupt))?),
                "juicefs" => subjects.extend(keep_if_started(juicefs(directory, interrupt))?),
                other => {
                    return Err(Failure::new(format!(
                        "--only {other}: expected nexus, writeback, floor, ext4, bindfs or juicefs"
                    )));
                }
            }
        }
        for spec in &self.peer {
            let (name, line) =
                spec.split_once('=').ok_or_else(|| Failure::new(format!("--peer {spec}: expected NAME=COMMAND")))?;
            let paths = Paths::below(directory, name);
            paths.make_data()?;
            let mut command = Command::new("sh");
            command.args(["-c", &format!("exec {line}")]);
            command.env("TARGET", &paths.target).env("DATA", &paths.data);
            subjects.extend(keep_if_started(peer(name, paths, &mut command, interrupt))?);
        }
        Ok(subjects)
    }

    /// Starts Nexus or the floor on one transport.
    fn start_builtin(
        &self,
        name: &str,
        transport: &str,
        one_of_many: bool,
        directory: &Path,
        interrupt: &Interrupt,
    ) -> Result<Subject, Failure> {
        let full = if one_of_many { format!("{name}-{transport}") } else { name.to_owned() };
        let paths = Paths::below(directory, &full);
        let (role, mut command) = if name != "floor" {
            let mut command = self.mount_command(&self.nexus_program()?, &paths, transport);
            if name == "writeback" {
                command.args(["-o", "writeback"]);
            }
            (Role::Nexus, command)
        } else {
            let mut command = Command::new(sibling_program("floor-fs")?);
            command.arg(&paths.target).args(["--transport", transport]).args(&self.floor_arg);
            if self.root_only {
                command.arg("--root-only");
            }
            (Role::Floor, command)
        };
        let column = nexus_bench::Subject { name: full, role, transport: transport.to_owned() };
        Subject::mounted(column, paths.target, &paths.log, &mut command, interrupt)
    }

    /// Mounts a new volume with `program`, a build of `nexus-fuse`. Its mount point and data are in `directory`.
    pub fn start_nexus(
        &self,
        program: &Path,
        column: nexus_bench::Subject,
        directory: &Path,
        configure: &dyn Fn(&mut Command),
        interrupt: &Interrupt,
    ) -> Result<Subject, Failure> {
        let paths = Paths::below(directory, "nexus");
        let mut command = self.mount_command(program, &paths, &column.transport);
        configure(&mut command);
        Subject::mounted(column, paths.target, &paths.log, &mut command, interrupt)
    }

    fn mount_command(&self, program: &Path, paths: &Paths, transport: &str) -> Command {
        let mut command = Command::new(program);
        command.arg("mount").arg(&paths.target).arg("--data").arg(&paths.data).arg("-f");
        command.args(["--transport", transport]).args(&self.nexus_arg);
        if self.root_only {
            command.args(["-o", "root_only"]);
        }
        command
    }

    /// The column name of the local file system.
    pub fn local_name(&self) -> String {
        machine::file_system_type(&self.dir).unwrap_or_else(|| "local".to_owned())
    }

    /// The path of `nexus-fuse`.
    pub fn nexus_program(&self) -> Result<PathBuf, Failure> {
        match &self.bin {
            // Commands start in other directories. A bare name is looked up in `PATH`.
            Some(bin) if bin.components().count() > 1 => {
                std::path::absolute(bin).during(|| format!("resolving {}", bin.display()))
            }
            Some(bin) => Ok(bin.clone()),
            None => sibling_program("nexus-fuse"),
        }
    }
}

/// The data directory of the volume that [`Run::start_nexus`] has mounted in `directory`.
pub fn nexus_data(directory: &Path) -> PathBuf {
    Paths::below(directory, "nexus").data
}

fn peer(name: &str, paths: Paths, command: &mut Command, interrupt: &Interrupt) -> Result<Subject, Failure> {
    let column = nexus_bench::Subject { name: name.to_owned(), role: Role::Peer, transport: String::new() };
    Subject::mounted(column, paths.target, &paths.log, command, interrupt)
}

fn bindfs(directory: &Path, interrupt: &Interrupt) -> Result<Subject, Failure> {
    peers::BINDFS.check()?;
    let paths = Paths::below(directory, "bindfs");
    paths.make_data()?;
    let mut command = peers::command("bindfs");
    command.arg("-f").arg(&paths.data).arg(&paths.target);
    peer("bindfs", paths, &mut command, interrupt)
}

/// JuiceFS with its content on local disk.
pub fn juicefs(directory: &Path, interrupt: &Interrupt) -> Result<Subject, Failure> {
    peers::JUICEFS.check()?;
    let paths = Paths::below(directory, "juicefs");
    paths.make_data()?;
    // The trailing slash makes it a directory rather than a prefix.
    let bucket = format!("{}/", paths.data.join("blocks").display());
    let storage = ["--storage", "file", "--bucket", &bucket];
    let mut mount = peers::juicefs(&paths.data, &storage, &paths.target, interrupt)?;
    peer("juicefs", paths, &mut mount, interrupt)
}

/// Returns the path of a program in the same directory as this one.
pub fn sibling_program(name: &str) -> Result<PathBuf, Failure> {
    let own = std::env::current_exe().during(|| "finding bench-load".to_owned())?;
    Ok(own.with_file_name(name))
}
