//! Gives init a new address space before the command starts.
//!
//! Init is a fork of its supervisor, so its memory has the values of secrets: in variables, in buffers and in freed
//! blocks. They cannot all be found and wiped. Executing the program again drops them, and keeps the process id, the
//! namespaces and the restrictions. What init still needs waits in a socket, which is its standard input meanwhile.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::MemfdFlags;
use serde::{Deserialize, Serialize};

use super::process::{FAILED, Process, Task};
use crate::channel::{Channel, Message};

const ARGUMENT: &str = "--sandbox-init";

#[derive(Serialize, Deserialize)]
struct State {
    task: Task,
    working_dirs: Vec<OsString>,
}

/// Executes this program under `name`, for which it must call [`resume_init`].
pub(super) fn execute(name: &str, process: &Process<'_>, working_dirs: Vec<PathBuf>) -> io::Result<Infallible> {
    let state = State { task: process.task.clone(), working_dirs: working_dirs.into_iter().map(Into::into).collect() };
    let file = File::from(rustix::fs::memfd_create("state", MemfdFlags::CLOEXEC)?);
    file.write_all_at(&serde_json::to_vec(&state)?, 0)?;
    let (sender, receiver) = Channel::pair()?;
    sender.send(&Message::Continue, &[file.as_fd(), rustix::stdio::stdin(), process.channel.as_fd()])?;
    sender.send(&Message::Continue, process.sockets.get().map(AsFd::as_fd).as_slice())?;
    sender.send(&Message::Continue, process.listener.as_slice())?;
    Err(Command::new("/proc/self/exe").arg0(name).arg(ARGUMENT).env_clear().stdin(receiver.0).exec())
}

/// If this process is an init that has restarted, does its work and returns its exit status.
pub fn resume_init() -> Option<u8> {
    if std::env::args_os().nth(1)? != ARGUMENT {
        return None;
    }
    // The supervisor reports an init that ends before it is ready.
    Some(resume().unwrap_or(FAILED))
}

fn resume() -> io::Result<u8> {
    let receiver = Channel(rustix::stdio::stdin().try_clone_to_owned()?);
    let receive = || receiver.receive().map(|message| message.map(|(_, fds)| fds).unwrap_or_default());
    let [file, input, channel]: [OwnedFd; 3] = receive()?.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
    let sockets = receive()?.pop().map(Channel);
    let listener = receive()?.pop();
    rustix::stdio::dup2_stdin(input)?;
    let State { task, working_dirs } = serde_json::from_reader(BufReader::new(File::from(file)))?;
    let listener = listener.as_ref().map(AsFd::as_fd);
    let process = Process { task, channel: &Channel(channel), sockets: sockets.as_ref().into(), listener };
    Ok(process.finish(process.run(&working_dirs)))
}
