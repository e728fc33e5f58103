//! `floor-fs`: mounts a minimal in-memory file system, the floor, to measure the cost of FUSE itself.

mod fs;
mod handler;
mod node;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use nexus_fuse_transport::{Choice, Session};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::handler::{FloorHandler, Profile};

/// The maximum number of threads that may block in /dev/fuse requests, the same as in Nexus.
const MAX_THREADS: usize = 64;

/// Mount a minimal in-memory file system, to measure the cost of FUSE itself. Stays in the foreground until it is
/// unmounted or signalled. Needs root.
#[derive(Parser)]
struct Options {
    /// Where to mount.
    target: PathBuf,
    /// The FUSE transport: auto, device, io_uring or fuser.
    #[arg(long, default_value_t = Choice::Auto)]
    transport: Choice,
    /// Threads for the device transport [default: one per processor, 2 to 4].
    #[arg(long)]
    threads: Option<usize>,
    /// Enable Linux's writeback cache instead of receiving each write immediately.
    #[arg(long)]
    writeback: bool,
    /// Handle OPEN, CREATE and RELEASE instead of disabling them with ENOSYS.
    #[arg(long)]
    open: bool,
    /// Handle FLUSH instead of disabling it with ENOSYS.
    #[arg(long)]
    flush: bool,
    /// Handle OPENDIR instead of disabling it with ENOSYS.
    #[arg(long)]
    opendir: bool,
    /// Allow only root, and skip Linux's permission checks.
    #[arg(long)]
    root_only: bool,
    /// The read-ahead size, in KiB.
    #[arg(long, default_value_t = 1024)]
    read_ahead_kib: u32,
    /// How long Linux may cache entries and attributes, in seconds.
    #[arg(long, default_value_t = 3600)]
    ttl_s: u64,
    /// The maximum number of background requests in flight.
    #[arg(long, default_value_t = 64)]
    max_background: u16,
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("floor-fs: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> io::Result<()> {
    // Unmount if the benchmark is killed.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    let handler = FloorHandler::new(Profile {
        writeback: options.writeback,
        ttl: Duration::from_secs(options.ttl_s),
        open: options.open,
        flush: options.flush,
        opendir: options.opendir,
        max_background: options.max_background,
        root_only: options.root_only,
    });
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let settings = handler.settings();
    let processors = std::thread::available_parallelism().map_or(2, usize::from);
    let threads = options.threads.unwrap_or(processors.clamp(2, 4));
    let device = mount_at(&options.target, options.root_only)?;
    let session = Session::start(device, Arc::new(handler), &settings, options.transport, threads, MAX_THREADS)
        .map_err(|error| {
            let _ = unmount(&options.target, UnmountFlags::DETACH);
            io::Error::other(error)
        })?;
    eprintln!("floor-fs: the transport is {}", session.transport());
    let target = options.target.clone();
    std::thread::spawn(move || {
        for _ in signals.forever() {
            // It may be unmounted already. A busy mount goes away when its last user does.
            let _ = unmount(&target, UnmountFlags::DETACH);
        }
    });
    if let Err(error) = widen_read_ahead(&options.target, options.read_ahead_kib) {
        eprintln!("floor-fs: cannot set the read-ahead size: {error}");
    }
    session.wait().map_err(io::Error::other)
}

/// Mounts a new FUSE connection the way Nexus does for root, and returns its device.
fn mount_at(target: &Path, root_only: bool) -> io::Result<OwnedFd> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let fd = device.as_raw_fd();
    let usual = if root_only { "" } else { ",default_permissions,allow_other" };
    let data = format!("fd={fd},rootmode=40000,user_id=0,group_id=0{usual}");
    mount("floor", target, "fuse.floor", MountFlags::empty(), CString::new(data)?.as_c_str())?;
    Ok(device)
}

fn widen_read_ahead(target: &Path, kib: u32) -> io::Result<()> {
    let device = std::fs::metadata(target)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    std::fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), kib.to_string())
}
