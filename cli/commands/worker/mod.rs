//! `nexus-fuse worker`: takes jobs from a server, and runs their commands on this machine.

mod attempt;
mod server;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use clap::Args;
use nexus_client::connect;
use nexus_client::values::typed_path;
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::run::{Event, SignalWatch, raise_file_limit};
use nexus_mount::daemon::{logger, panics};
use nexus_services::api::RawPath;
use signal_hook::consts::{SIGINT, SIGTERM};

use self::attempt::Attempt;
use self::server::Server;
use crate::args::hidden_mount_flag;
use crate::exit::CommandResult;

const MAX_NAME_BYTES: usize = 128;
/// The pause after no server has answered.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between the checks for a free slot.
const SLOT_INTERVAL: Duration = Duration::from_millis(20);

const EXAMPLES: &str = "\
Examples:
  nexus-fuse worker --server hub:7421 --token-file worker.token
  nexus-fuse worker --server hub1,hub2 --token-file worker.token --slots 8 --name gpu-1

The token must be an admin's. The worker stays in the foreground and logs to standard error. On SIGTERM or
SIGINT it kills its commands, and their jobs return to the queue.";

/// Run the jobs of a server on this machine
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, arg = hidden_mount_flag())]
pub(crate) struct WorkerArgs {
    /// How many jobs to run at once, 1 to 256 [default: the number of CPUs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    slots: Option<u16>,
    /// What `job show` calls this worker [default: the host name]
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Hide this path from the commands, such as the data directory of a server on this machine. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    hide: Vec<PathBuf>,
}

fn name(text: &str) -> CodedResult<String> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len()) && printable(text).to_string() == text;
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| error!(InvalidInput, "expected 1 to {MAX_NAME_BYTES} bytes, without control characters"))
}

/// Runs the command.
pub(super) fn run(args: &WorkerArgs) -> CommandResult {
    let flags = connect::server_flags();
    let token_files =
        flags.token_file.clone().into_iter().chain(std::env::var_os("NEXUS_TOKEN_FILE").map(PathBuf::from));
    let host_name = || name(&rustix::system::uname().nodename().to_string_lossy());
    let resolve = |path: &PathBuf| path.canonicalize().with_context(|| format!("cannot access {}", printable(path)));
    let hidden = args.hide.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
    let worker = Worker {
        servers: Server::each_of(flags.endpoint()?),
        name: args.name.clone().map_or_else(host_name, Ok).context("give --name")?,
        slots: args.slots.map_or_else(|| thread::available_parallelism().map_or(1, usize::from), usize::from),
        hide: token_files.filter_map(|file| file.canonicalize().ok()).chain(hidden).map(RawPath).collect(),
        is_stopping: Arc::default(),
    };
    logger::init(log::LevelFilter::Info);
    raise_file_limit();
    let (events, receiver) = mpsc::channel();
    panics::watch(events.clone());
    let failed = |error: std::io::Error| CodedError::from(error).context("cannot install signal handlers");
    // A signal to the whole control group ends the commands at once, which must not count as their failure.
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register(signal, worker.is_stopping.clone()).map_err(failed)?;
    }
    let signals = SignalWatch::start(events).map_err(failed)?;
    let result = thread::scope(|scope| {
        let result = worker.take_jobs(scope, &receiver);
        worker.is_stopping.store(true, Ordering::SeqCst);
        result
    });
    signals.end();
    result.map(|()| ExitCode::SUCCESS)
}

struct Worker {
    servers: Vec<Server>,
    name: String,
    slots: usize,
    /// The files that commands must not see.
    hide: Vec<RawPath>,
    is_stopping: Arc<AtomicBool>,
}

impl Worker {
    /// Takes jobs from one server for as long as that answers, and then from the next. Returns at a signal, or when
    /// all servers have refused this worker.
    fn take_jobs<'a>(&'a self, scope: &'a Scope<'a, '_>, events: &Receiver<Event>) -> CodedResult<()> {
        let mut running: Vec<ScopedJoinHandle<'_, ()>> = Vec::new();
        let (mut pause, mut failures, mut refusals) = (Duration::ZERO, 0, 0);
        for server in self.servers.iter().cycle() {
            let mut has_answered = false;
            let problem = loop {
                match events.recv_timeout(std::mem::take(&mut pause)) {
                    Err(RecvTimeoutError::Timeout) => running.retain(|thread| !thread.is_finished()),
                    Ok(Event::Panicked) => std::process::exit(panics::EXIT_STATUS),
                    _ => return Ok(()),
                }
                if running.len() >= self.slots {
                    pause = SLOT_INTERVAL;
                    continue;
                }
                let taken = match server.take(&self.name) {
                    Ok(taken) => taken,
                    Err(problem) => break problem,
                };
                (failures, refusals) = (0, 0);
                if !std::mem::replace(&mut has_answered, true) {
                    tracing::info!("{} is taking jobs from {server}", self.name);
                }
                if let Some(assignment) = taken {
                    let run = move || Attempt::new(server, assignment, &self.is_stopping).run(self.hide.clone());
                    let spawned = thread::Builder::new().name("job".into()).spawn_scoped(scope, run);
                    running.push(spawned.context("cannot start a thread")?);
                }
            };
            (failures, refusals) = (failures + 1, if server.has_refused(&problem) { refusals + 1 } else { 0 });
            if refusals == self.servers.len() {
                return Err(problem.into());
            }
            if failures <= self.servers.len() {
                tracing::warn!("cannot take jobs, and will keep trying: {problem}");
            }
            if failures % self.servers.len() == 0 {
                pause = RETRY_DELAY;
            }
        }
        Ok(())
    }
}
