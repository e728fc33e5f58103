//! [`Daemon`]: sends the requests of the MCP tools over the control protocol.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_client::find::STEP_TIMEOUT;
use nexus_control::calls::{self, Call};
use nexus_control::{
    Client, ControlError, DiffDetail, FileRef, NameRef, PathArgument, PathSelection, RawPath, Reply, SnapshotReply,
    SnapshotRequest, own_snapshots,
};
use nexus_errors::{ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mcp::{Control, LogEvent, LogPage, Refusal, Skill, SkillFile, Snapshot};
use nexus_remote::{ConnectErrorKind, Endpoint};
use nexus_services::api::{self, LogFilter};

const TIMEOUT: Duration = Duration::from_secs(120);

/// A daemon, as one user or agent reaches it.
pub(crate) struct Daemon {
    client: Client,
    principal: String,
    /// The branch or snapshot that is served in place of the live files, which the daemon's requests are about.
    pub workspace: Option<String>,
}

impl Daemon {
    /// Refuses the volume's owner, who has no view. Leaving out a flag must not expose the whole volume.
    pub(super) fn new(endpoint: Endpoint) -> Result<Daemon, Refusal> {
        let client = Client::of_endpoint(endpoint);
        match identify(&client)? {
            principal if principal.contains(':') => Ok(Daemon { client, principal, workspace: None }),
            _ => Err(Refusal::Forbidden(
                "the owner's whole volume is never served: give --as PRINCIPAL, or a token. `nexus-fuse agent add` \
                 registers an agent"
                    .to_owned(),
            )),
        }
    }

    /// Sends a request. [`Control`] takes errors as text.
    fn call<T>(&self, call: Call<T>) -> Result<T, String> {
        self.client.call(call, STEP_TIMEOUT).map_err(|error| error.to_string())
    }

    fn check_live(&self) -> Result<(), String> {
        self.workspace.as_ref().map_or(Ok(()), |workspace| Err(format!("this tool does not work in {workspace}")))
    }

    fn own(&self, name: &str) -> NameRef {
        NameRef { name: own_snapshots::prefix(&self.principal) + name, dir: None }
    }
}

/// Returns who an endpoint acts as. A [`Client`] would not tell a refused token from an unreachable server.
fn identify(client: &Client) -> Result<String, Refusal> {
    match client.call(calls::who_am_i(), TIMEOUT) {
        Ok(identity) => Ok(identity.principal),
        Err(ControlError::Connect(error)) => match error.kind {
            ConnectErrorKind::Unreachable | ConnectErrorKind::Limit => Err(Refusal::Unavailable(error.message)),
            // A wrong token usually fails at the certificate, which it does not pin.
            _ => Err(Refusal::Denied(error.message)),
        },
        Err(error) if error.is_denial() => Err(Refusal::Denied(error.to_string())),
        Err(error) => Err(Refusal::Unavailable(error.to_string())),
    }
}

fn argument(path: &Path) -> PathArgument {
    PathArgument { typed: RawPath(path.to_owned()), absolute: Some(RawPath(path.to_owned())) }
}

impl Control for Daemon {
    fn check(&self) -> Result<(), Refusal> {
        identify(&self.client).map(drop)
    }

    fn report_warning(&self, text: &str) {
        nexus_remote::report_warning(text);
    }

    fn has_own_grants(&self, file: &Path) -> Result<bool, String> {
        // A merge passes the grants of a file on to the one that replaces it.
        if self.workspace.is_some() {
            return Ok(false);
        }
        Ok(self.call(calls::list_grants(RawPath(file.to_owned())))?.iter().any(|grant| grant.path.0 == file))
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>, String> {
        self.check_live()?;
        let prefix = own_snapshots::prefix(&self.principal);
        let all = self.call(calls::snapshots_named(prefix.clone()))?;
        let present = all.into_iter().filter(|one| one.of.in_branch.is_none() && !one.of.directory_deleted);
        let own = present.filter_map(|one| {
            let name = one.name.strip_prefix(&prefix)?.to_owned();
            Some(Snapshot { name, dir: one.of.directory.0, created_sec: one.created })
        });
        Ok(own.collect())
    }

    fn create_snapshot(&self, dir: &Path, name: &str) -> Result<(), String> {
        self.check_live()?;
        self.call(calls::create_snapshot(FileRef::by_path(dir), Some(self.own(name).name))).map(drop)
    }

    fn remove_snapshot(&self, name: &str) -> Result<(), String> {
        self.check_live()?;
        let ask = SnapshotRequest::Remove { snapshots: vec![self.own(name)], force: false };
        self.client.ask(&ask.into(), STEP_TIMEOUT).map(drop).map_err(|error| error.to_string())
    }

    fn diff(&self, name: &str, path: &Path, names_only: bool, max_bytes: usize) -> Result<String, String> {
        self.check_live()?;
        let selection = PathSelection { paths: vec![argument(path)], ..PathSelection::default() };
        let detail = if names_only { DiffDetail::Names } else { DiffDetail::Patch };
        let (ask, mut text) = (SnapshotRequest::Diff { from: self.own(name), to: None, selection, detail }, Vec::new());
        let result = self.client.stream(&ask.into(), STEP_TIMEOUT, &mut |part| {
            match part {
                Reply::Snapshots { answer: SnapshotReply::Patch(patch) } => {
                    BASE64_STANDARD.decode_vec(patch, &mut text).or_code(ErrorCode::Protocol)?;
                }
                Reply::Snapshots { answer: SnapshotReply::Report(report) } => {
                    for change in report.changes {
                        let old = change.old_path.map_or_else(String::new, |old| format!("{}\t", printable(&old.0)));
                        text.extend(format!("{}\t{old}{}\n", change.status, printable(&change.path.0)).bytes());
                    }
                }
                other => return Err(calls::unexpected(&other)),
            }
            if text.len() > max_bytes { Err(error!(LimitExceeded, "the diff is too long")) } else { Ok(()) }
        });
        match result {
            Ok(_) => {}
            Err(ControlError::Refused(_)) if text.len() > max_bytes => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn restore(&self, name: &str, path: &Path) -> Result<u64, String> {
        self.check_live()?;
        Ok(self.call(calls::restore_snapshot(self.own(name), Some(argument(path))))?.changed)
    }

    fn log(&self, after: Option<u64>, operations: &[String]) -> Result<LogPage, String> {
        let filter =
            LogFilter { principal: Some(self.principal.clone()), ops: operations.to_vec(), ..Default::default() };
        let page = self.call(calls::read_log(filter, after, 0))?;
        let event = |event: api::Event| LogEvent {
            seq: event.seq,
            time_sec: event.time_ns.div_euclid(1_000_000_000),
            principal: event.principal,
            operation: event.op,
            path: event.path.map(|path| path.0),
            target: event.target.map(|path| path.0),
            detail: event.detail,
        };
        Ok(LogPage { next: page.more.then_some(page.next), events: page.events.into_iter().map(event).collect() })
    }

    fn skills(&self) -> Result<Vec<(String, String)>, String> {
        // A user's list has the skills that it manages, which are for its agents.
        if !self.principal.starts_with("agent:") || self.workspace.is_some() {
            return Ok(Vec::new());
        }
        let skills = self.call(calls::list_skills(None))?;
        Ok(skills.into_iter().filter_map(|skill| Some((skill.name, skill.approved?.description))).collect())
    }

    fn skill(&self, name: &str) -> Result<Skill, String> {
        let content = self.call(calls::show_skill(name.to_owned(), None, None, None))?;
        let files = content.files.0.into_iter().zip(content.hashes);
        let files =
            files.map(|(file, sha256)| SkillFile { path: file.path.0, content: file.content.0, sha256 }).collect();
        Ok(Skill { name: content.skill.name, frontmatter: content.frontmatter, files })
    }
}
