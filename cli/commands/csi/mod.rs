//! `nexus-fuse csi`: the node driver for Kubernetes.

use std::net::SocketAddr;
use std::path::{PathBuf, absolute};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use log::LevelFilter;
use nexus_client::connect::server_flags;
use nexus_client::values::{ttl, typed_path};
use nexus_csi::Settings;

use crate::args::hidden_mount_flag;
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse csi --server hub:7421 --cgroups /sys/fs/cgroup

The Helm chart runs this on each node. It needs root, registers itself with the kubelet as the driver
csi.nexusfs, and ends on SIGTERM or SIGINT. Each volume has a daemon of its own, which keeps running.";

/// Give Kubernetes pods the branches, snapshots and directories of a server
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct CsiArgs {
    /// The name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// The kubelet's root directory
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet", value_parser = typed_path())]
    kubelet_dir: PathBuf,
    /// Where the volumes' tokens and logs are kept. It should be in memory, and must outlast the driver
    #[arg(long, value_name = "DIR", default_value = "/run/nexus-csi", value_parser = typed_path())]
    state_dir: PathBuf,
    /// The node's cgroup file system. The volumes' daemons move to its top, so that they outlive the driver's container
    /// or unit
    #[arg(long, value_name = "DIR", value_parser = typed_path())]
    cgroups: Option<PathBuf>,
    /// How long a pod's calls wait for an unreachable server, before they fail with EIO
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = ttl)]
    server_timeout: u64,
    /// How long the unsent changes of a pod that has ended wait for the server, before they are given up
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = ttl)]
    drain_timeout: u64,
    /// Refuse further volumes while the node has this many
    #[arg(long, value_name = "N", default_value_t = 128)]
    max_volumes: usize,
    /// Serve /metrics, /healthz and /readyz on this address, without authentication. A bare port is on 127.0.0.1
    #[arg(long, value_name = "ADDRESS", value_parser = nexus_dashboard::http::parse_address)]
    http: Option<SocketAddr>,
    /// The log level: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log: LevelFilter,
    /// Run as the daemon of the volume whose state is in this directory
    #[arg(long, value_name = "DIR", hide = true)]
    daemon: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn run(args: &CsiArgs) -> CommandResult {
    let settings = Settings {
        server: server_flags().clone(),
        node: args.node.clone().unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned()),
        kubelet_dir: absolute(&args.kubelet_dir)?,
        state_dir: absolute(&args.state_dir)?,
        cgroups: args.cgroups.as_ref().map(absolute).transpose()?,
        server_timeout: Duration::from_secs(args.server_timeout),
        drain_timeout: Duration::from_secs(args.drain_timeout),
        max_volumes: args.max_volumes,
        http: args.http,
        log: args.log,
    };
    match &args.daemon {
        Some(dir) => Ok(nexus_csi::run_daemon(&settings, dir)),
        None => nexus_csi::run_plugin(settings).map(|()| ExitCode::SUCCESS),
    }
}
