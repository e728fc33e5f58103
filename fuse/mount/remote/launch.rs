//! Starts a client daemon: in the background, below a supervisor, or as the successor of another.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use nexus_control::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, Token};
use nexus_errors::{CodedError, CodedResult, ErrorCode};
use nexus_remote::Endpoint;

use super::plan::Plan;
use crate::daemon::Ready;
use crate::daemon::restart::{Daemons, keep_running};
use crate::mounting::table;
use crate::restart::recovery::ledger::Ledger;

/// The command of a daemon with this plan and further flags of `mount`.
pub fn command(program: &Path, plan: &Plan, flags: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.arg0("nexus-fuse").args(["mount", "--daemon", &plan.source]).args(flags);
    command.args(["--log", plan.level.as_str(), "-o", &plan.option_list]);
    if let Endpoint::Servers { addresses, token, ca_file } = &plan.endpoint {
        // Other users cannot read the environment, and the token's file may be a pipe that has been read.
        command.env(TOKEN_VARIABLE, token).args(["--server", &addresses.join(",")]);
        command.args(ca_file.iter().flat_map(|file| [PathBuf::from("--tls-ca"), file.clone()]));
    }
    command.env(TOKEN_FILE_VARIABLE, plan.options.token_file.clone().unwrap_or_default());
    command.arg("--").arg(&plan.target);
    command
}

/// Supervises client daemons until one exits on purpose. Calls `ready` once the first has mounted the files.
pub fn supervise(plan: &Plan, ready: &mut dyn FnMut(&Ready)) -> CodedResult<ExitCode> {
    keep_running(&mut ClientDaemons(plan.clone()), ready)
}

struct ClientDaemons(Plan);

impl Daemons for ClientDaemons {
    fn target(&self) -> &Path {
        &self.0.target
    }

    fn log(&self) -> Option<PathBuf> {
        self.0.log.clone()
    }

    fn command(&self, program: &Path) -> Command {
        command(program, &self.0, if self.0.log.is_some() { &[] } else { &["--foreground"] })
    }

    fn started(&mut self, first: &Ready) {
        self.0.target = first.target.clone();
        self.0.option_list += ",nonempty";
    }

    fn prepare_recovery(&mut self, ledger: &Ledger) {
        let plan = &mut self.0;
        ledger.first().into_iter().for_each(|first| plan.target = first.target.0);
        // The daemon does not learn of a remount.
        let is_read_only = matches!(table::mount_at(&plan.target), Ok(Some(entry)) if entry.is_read_only());
        if is_read_only && !plan.option_list.ends_with(",ro") {
            plan.option_list += ",ro";
        }
        let file = plan.options.token_file.as_deref().filter(|file| file.is_file());
        if let (Some(Ok(renewed)), Endpoint::Servers { token, .. }) =
            (file.map(|file| Token::read(file, "token_file")), &mut plan.endpoint)
        {
            renewed.expose().clone_into(token);
        }
    }

    fn may_pass(&self, problem: &CodedError) -> bool {
        matches!(problem.code(), ErrorCode::Unavailable | ErrorCode::TimedOut)
    }
}
