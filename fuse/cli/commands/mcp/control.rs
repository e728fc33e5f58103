//! [`Daemon`]: sends the requests of the MCP tools over the control protocol.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus_kernel::util::text::printable;
use nexus_mcp::{Control, LogEvent, LogPage, Refusal, Skill, SkillFile, Snapshot};
use nexus_remote::{ConnectErrorKind, Endpoint};
use nexus_services::api::skills::{SkillRequest, SkillResponse};
use nexus_services::api::{self, LogFilter, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::find::{STEP_TIMEOUT, unexpected};
use nexus_control::own_snapshots;
use nexus_control::{
    Client, ControlError, DENIED, DiffDetail, FileRef, NameRef, PathArgument, PathSelection, RawPath, Reply, Request,
    SnapshotReply, SnapshotRequest, VERSION,
};

const TIMEOUT: Duration = Duration::from_secs(120);
const UNEXPECTED: &str = "unexpected reply from the daemon";

/// A daemon, as one user or agent reaches it.
pub struct Daemon {
    endpoint: Endpoint,
    client: Client,
    principal: String,
}

impl Daemon {
    /// Refuses the volume's owner, who has no view. Leaving out a flag must not expose the whole volume.
    pub fn new(endpoint: Endpoint) -> Result<Daemon, Refusal> {
        match identify(&endpoint)? {
            principal if principal.contains(':') => {
                Ok(Daemon { client: Client::of_endpoint(endpoint.clone()), endpoint, principal })
            }
            _ => Err(Refusal::Forbidden(
                "the owner's whole volume is never served: give --as PRINCIPAL, or a token. `nexus-fuse agent add` \
                 registers an agent"
                    .to_owned(),
            )),
        }
    }

    fn ask(&self, request: &Request) -> Result<Reply, String> {
        self.client.ask(request, STEP_TIMEOUT).map_err(|error| error.to_string())
    }

    fn ask_about_skills(&self, request: SkillRequest) -> Result<SkillResponse, String> {
        match self.ask(&Request::Services { ask: api::Request::Skills { ask: Box::new(request) } })? {
            Reply::Services { answer: Response::Skills(answer) } => Ok(*answer),
            other => Err(unexpected(&other)),
        }
    }

    fn own(&self, name: &str) -> NameRef {
        NameRef { name: own_snapshots::prefix(&self.principal) + name, dir: None }
    }
}

/// Returns who an endpoint acts as. A [`Client`] would not tell a refused token from an unreachable server.
fn identify(endpoint: &Endpoint) -> Result<String, Refusal> {
    let line = json!({ "version": VERSION, "request": Request::Services { ask: api::Request::WhoAmI } }).to_string();
    let mut answer = Value::Null;
    let sent = nexus_remote::control(endpoint, line.as_bytes(), TIMEOUT, &mut |line| {
        answer = serde_json::from_slice(line).unwrap_or_default();
        ControlFlow::Break(())
    });
    let reply = answer.get("reply").and_then(|reply| Reply::deserialize(reply).ok());
    match (sent, reply, answer.get("error").and_then(Value::as_str)) {
        (_, Some(Reply::Services { answer: Response::Identity { principal, .. } }), _) => Ok(principal),
        (Err(error), ..) => match error.kind {
            ConnectErrorKind::Unreachable | ConnectErrorKind::Limit => Err(Refusal::Unavailable(error.message)),
            // A wrong token usually fails at the certificate, which it does not pin.
            _ => Err(Refusal::Denied(error.message)),
        },
        (_, _, Some(error)) if error.starts_with(DENIED) => Err(Refusal::Denied(error.to_owned())),
        (_, _, error) => Err(Refusal::Unavailable(error.unwrap_or(UNEXPECTED).to_owned())),
    }
}

fn argument(path: &Path) -> PathArgument {
    PathArgument { typed: RawPath(path.to_owned()), absolute: Some(RawPath(path.to_owned())) }
}

impl Control for Daemon {
    fn check(&self) -> Result<(), Refusal> {
        identify(&self.endpoint).map(drop)
    }

    fn has_own_grants(&self, file: &Path) -> Result<bool, String> {
        match self.ask(&Request::Services { ask: api::Request::ListGrants { path: RawPath(file.to_owned()) } })? {
            Reply::Services { answer: Response::Grants(grants) } => Ok(grants.iter().any(|grant| grant.path.0 == file)),
            other => Err(unexpected(&other)),
        }
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>, String> {
        let prefix = own_snapshots::prefix(&self.principal);
        let all = match self.ask(&Request::Snapshots { ask: SnapshotRequest::ListNamed { prefix: prefix.clone() } })? {
            Reply::Snapshots { answer: SnapshotReply::Snapshots(all) } => all,
            other => return Err(unexpected(&other)),
        };
        let present = all.into_iter().filter(|one| one.of.in_branch.is_none() && !one.of.directory_deleted);
        let own = present.filter_map(|one| {
            let name = one.name.strip_prefix(&prefix)?.to_owned();
            Some(Snapshot { name, dir: one.of.directory.0, created_sec: one.created })
        });
        Ok(own.collect())
    }

    fn create_snapshot(&self, dir: &Path, name: &str) -> Result<(), String> {
        let ask = SnapshotRequest::Create { dir: FileRef::by_path(dir), name: Some(self.own(name).name) };
        self.ask(&Request::Snapshots { ask }).map(drop)
    }

    fn remove_snapshot(&self, name: &str) -> Result<(), String> {
        let ask = SnapshotRequest::Remove { snapshots: vec![self.own(name)], force: false };
        self.ask(&Request::Snapshots { ask }).map(drop)
    }

    fn diff(&self, name: &str, path: &Path, names_only: bool, max_bytes: usize) -> Result<String, String> {
        let selection = PathSelection { paths: vec![argument(path)], ..PathSelection::default() };
        let detail = if names_only { DiffDetail::Names } else { DiffDetail::Patch };
        let (ask, mut text) = (SnapshotRequest::Diff { from: self.own(name), to: None, selection, detail }, Vec::new());
        let result = self.client.stream(&Request::Snapshots { ask }, STEP_TIMEOUT, &mut |part| {
            match part {
                Reply::Snapshots { answer: SnapshotReply::Patch(patch) } => {
                    BASE64_STANDARD.decode_vec(patch, &mut text).map_err(|error| error.to_string())?;
                }
                Reply::Snapshots { answer: SnapshotReply::Report(report) } => {
                    for change in report.changes {
                        let old = change.old_path.map_or_else(String::new, |old| format!("{}\t", printable(&old.0)));
                        text.extend(format!("{}\t{old}{}\n", change.status, printable(&change.path.0)).bytes());
                    }
                }
                other => return Err(unexpected(&other)),
            }
            if text.len() > max_bytes { Err("the diff is too long".to_owned()) } else { Ok(()) }
        });
        match result {
            Ok(_) => {}
            Err(ControlError::Refused(_)) if text.len() > max_bytes => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn restore(&self, name: &str, path: &Path) -> Result<u64, String> {
        let ask = SnapshotRequest::Restore { snapshot: self.own(name), path: Some(argument(path)) };
        match self.ask(&Request::Snapshots { ask })? {
            Reply::Snapshots { answer: SnapshotReply::Restored { changed, .. } } => Ok(changed),
            other => Err(unexpected(&other)),
        }
    }

    fn log(&self, after: Option<u64>, operations: &[String]) -> Result<LogPage, String> {
        let filter =
            LogFilter { principal: Some(self.principal.clone()), ops: operations.to_vec(), ..Default::default() };
        let page = match self.ask(&Request::Services { ask: api::Request::ReadLog { filter, after, wait_ms: 0 } })? {
            Reply::Services { answer: Response::Events(page) } => page,
            other => return Err(unexpected(&other)),
        };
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
        if !self.principal.starts_with("agent:") {
            return Ok(Vec::new());
        }
        let SkillResponse::Skills(skills) = self.ask_about_skills(SkillRequest::List { agent: None })? else {
            return Err(UNEXPECTED.to_owned());
        };
        Ok(skills.into_iter().filter_map(|skill| Some((skill.name, skill.approved?.description))).collect())
    }

    fn skill(&self, name: &str) -> Result<Skill, String> {
        let request = SkillRequest::Show { name: name.to_owned(), tier: None, agent: None, digest: None };
        let SkillResponse::Content(content) = self.ask_about_skills(request)? else {
            return Err(UNEXPECTED.to_owned());
        };
        let files = content.files.0.into_iter().zip(content.hashes);
        let files =
            files.map(|(file, sha256)| SkillFile { path: file.path.0, content: file.content.0, sha256 }).collect();
        Ok(Skill { name: content.skill.name, frontmatter: content.frontmatter, files })
    }
}
