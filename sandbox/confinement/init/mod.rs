//! Process 1 of the sandbox: builds it and confines itself, then does its [`Task`].

mod clients;
mod mark;
mod process;
pub mod replay;
pub(crate) mod restart;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nix::sys::signal::Signal;

use self::process::protect;
use crate::channel::Message;
use crate::error::{Context, Error};
use crate::mount_table::MountTable;
use crate::network::HostNetwork;
use crate::plan::Plan;
use crate::{FuseMount, Sandbox, User, mounts, restrict, sys};

pub(crate) use self::process::{Process, Task, exit_status, forwarded, signal_fd, take_pending};

/// The caller's user and group, which the command keeps.
#[derive(Clone, Copy)]
pub(crate) struct Identity {
    uid: u32,
    gid: u32,
}

impl Identity {
    pub(crate) fn current() -> Identity {
        Identity { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
    }

    /// Root needs no user namespace.
    pub(crate) fn is_root(self) -> bool {
        self.uid == 0
    }

    /// The error for a step that fails if the machine does not let this user have namespaces.
    pub(crate) fn refusal(self, action: &str, error: &io::Error) -> Error {
        let advice = match error.raw_os_error() {
            Some(libc::ENOSPC) => ". A limit in /proc/sys/user, such as max_user_namespaces, is zero or used up",
            Some(libc::EPERM | libc::EACCES) if self.is_root() => {
                ". Root needs CAP_SYS_ADMIN, but an ordinary user does not: `nexus-fuse doctor` has the options for a container"
            }
            Some(libc::EPERM | libc::EACCES) => {
                ". Ordinary users need user namespaces: `nexus-fuse doctor` says how to allow them"
            }
            _ => "",
        };
        Error::Confine(format!("failed to {action}: {error}{advice}"))
    }

    /// Maps the user and the group to themselves in the new user namespace.
    pub(crate) fn map(self) -> io::Result<()> {
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("{0} {0} 1", self.uid))?;
        std::fs::write("/proc/self/gid_map", format!("{0} {0} 1", self.gid))
    }
}

/// What init gets from the supervisor.
pub(crate) struct Init<'a> {
    pub sandbox: &'a Sandbox,
    /// From [`Sandbox::streams`].
    pub streams: Option<&'a [OwnedFd; 2]>,
    pub network: &'a HostNetwork,
    pub identity: Identity,
    pub process: Process<'a>,
}

impl Init<'_> {
    /// Runs in the new namespaces, and returns the command's exit status.
    pub(crate) fn main(&self) -> u8 {
        let status = self.confine().and_then(|working_dirs| match self.sandbox.restart_init_as {
            Some(name) => {
                let Err(error) = restart::execute(name, &self.process, working_dirs);
                Err(error).context("start the sandbox's first process again")
            }
            None => self.process.run(&working_dirs),
        });
        self.process.finish(status)
    }

    fn send_followed(&self, plan: &Plan) -> io::Result<()> {
        if plan.followed.is_empty() && self.sandbox.build_directories.is_none() {
            return Ok(());
        }
        let channel = self.process.channel;
        for (path, &grant) in &plan.followed {
            // A file that was removed since the plan was made has no mount.
            if let Ok(file) = mounts::open(path) {
                channel.send(&Message::Followed { path: path.into(), grant }, &[file.as_fd()])?;
            }
        }
        let mut namespaces = vec![File::open("/proc/self/ns/mnt")?];
        if !self.identity.is_root() {
            namespaces.push(File::open("/proc/self/ns/user")?);
        }
        channel.send(&Message::Namespaces, &Vec::from_iter(namespaces.iter().map(AsFd::as_fd)))
    }

    /// Lets the supervisor see each mkdir, rmdir and rename of this process and its descendants.
    fn send_stopped_calls(&self, fuse: &FuseMount) -> Result<(), Error> {
        let channel = self.process.channel;
        let view_device = rustix::fs::stat(&fuse.target).context("examine the FUSE mount")?.st_dev;
        let sent = match sys::install_listener(&restrict::seccomp::name_filter()?) {
            Ok(listener) => channel.send(&Message::StoppedCalls { view_device }, &[listener.as_fd()]),
            // Linux allows one listener for a process, and a container's manager may have taken that.
            Err(error) => channel.send(&Message::NoStoppedCalls(error.to_string()), &[]),
        };
        sent.context("reach the supervisor")
    }

    /// Confines this process, and returns the directories in which the command may start.
    fn confine(&self) -> Result<Vec<PathBuf>, Error> {
        let Init { sandbox, identity, process: Process { channel, .. }, .. } = *self;
        if let Some([input, output]) = self.streams {
            rustix::stdio::dup2_stdin(input).context("replace standard input")?;
            rustix::stdio::dup2_stdout(output).context("replace standard output")?;
        }
        (forwarded() | Signal::SIGCHLD).thread_block().context("block signals")?;
        if !identity.is_root() {
            identity.map().map_err(|error| identity.refusal("map the user into its namespace", &error))?;
        }
        sandbox.user.as_ref().map_or(Ok(()), User::take_groups).context("switch to the user's groups")?;
        protect()?;
        mounts::make_private().map_err(|error| identity.refusal("make the mounts private", &error))?;
        if !sandbox.network.is_empty() {
            let packets = nexus_relay::prepare_namespace().context("set up the network namespace")?;
            self.process.ask(&Message::Network, packets)?;
        }

        // No mount can appear any more, so the plan misses none.
        let table = MountTable::read().context("read the mount table")?;
        let plan = Plan::new(sandbox, self.network, &table, identity.is_root())?;
        let fuse =
            sandbox.fuse.as_ref().map(|fuse| mounts::open_fuse_device().map(|device| (fuse, device))).transpose()?;
        let mounts::Built { on_fuse, status_dir } = mounts::build(&plan, sandbox)?;
        if let Some(dir) = status_dir {
            channel.send(&Message::StatusDir, &[dir.as_fd()]).context("reach the supervisor")?;
        }
        if !sandbox.network.is_empty() {
            let tables = File::open("/proc/self/net").context("open /proc/self/net")?;
            channel.send(&Message::NetworkTables, &[tables.as_fd()]).context("reach the supervisor")?;
        }
        self.send_followed(&plan).context("hand the granted files to the supervisor")?;
        if let Some((fuse, device)) = fuse {
            mounts::mount_fuse(fuse, &device, identity.uid, identity.gid)?;
            self.process.ask(&Message::Serve, Some(device))?;
            let processes = File::open("/proc").context("open /proc")?;
            channel.send(&Message::Processes, &[processes.as_fd()]).context("reach the supervisor")?;
            if let Some(part) = &sandbox.part_of_fuse {
                mounts::bind_part(fuse, part).map_err(|error| Error::path(&part.target, error))?;
            }
        }
        for (tree, bind) in on_fuse.into_iter().zip(&plan.on_fuse) {
            mounts::attach(&tree, &bind.target).map_err(|error| Error::path(&bind.target, error))?;
        }
        restrict::apply(plan.writable(), sandbox)?;
        if let Some(fuse) = &sandbox.fuse
            && self.sandbox.build_directories.is_some()
        {
            self.send_stopped_calls(fuse)?;
        }
        Ok(plan.working_dirs)
    }
}
