//! [`Answers`]: what a plan has to know from the daemon or server of its site.

use std::path::PathBuf;

use nexus_client::find::Volume;
use nexus_control::calls;
use nexus_errors::CodedResult;
use nexus_services::api::{Containment, Level, Scope};

use super::Site;
use crate::policy::Policy;

#[derive(Default)]
pub(crate) struct Answers {
    /// The agent's name there.
    pub agent: String,
    /// The daemon's files with data or secrets.
    pub private_paths: Vec<PathBuf>,
    /// The scope that the agent has from `agent add`.
    pub registered: Scope,
    /// The network rules and limits of the agent and its owners, which a run can only narrow.
    pub inherited: Vec<Containment>,
}

impl Answers {
    /// Asks. For a tracked directory, that creates the private volume and starts its daemon if need be.
    pub(crate) fn ask(site: &Site, policy: &Policy) -> CodedResult<Answers> {
        let volume = site.volume();
        let mut answers = Answers { agent: policy.agent.clone(), ..Answers::default() };
        match site {
            Site::Volume { .. } | Site::Tracked { .. } => {
                answers.private_paths = volume.call(calls::private_paths())?.into_iter().map(|path| path.0).collect();
                answers.registered = registered_scope(volume, &policy.agent).unwrap_or_default();
            }
            Site::Server(_) if policy.rules.agent.is_none() => {
                // All users of a server share the default names of agents.
                let caller = volume.call(calls::who_am_i())?;
                if caller.level != Level::Admin {
                    answers.agent = format!("{}.{}", policy.agent, caller.principal.replace(':', "."));
                }
            }
            Site::Server(_) | Site::Workspace(_) => {}
        }
        answers.inherited = inherited(site, &answers.agent, policy)?;
        Ok(answers)
    }

    /// Asks, unless that would create the private volume. A new one knows no agent.
    pub(crate) fn ask_if_exists(site: &Site, policy: &Policy) -> CodedResult<Answers> {
        if site.is_tracked() && !site.volume().data.as_ref().is_some_and(|data| data.exists()) {
            return Ok(Answers {
                agent: policy.agent.clone(),
                private_paths: nexus_server::credentials_in_home(),
                ..Answers::default()
            });
        }
        Answers::ask(site, policy)
    }
}

fn inherited(site: &Site, agent: &str, policy: &Policy) -> CodedResult<Vec<Containment>> {
    let call = match site {
        Site::Workspace(_) => calls::report_own_command(Vec::new()),
        _ => calls::inherited_limits(agent.to_owned(), policy.rules.owner.clone()),
    };
    site.volume().call(call)
}

/// The scope that the agent has from `agent add`, if any.
pub(super) fn registered_scope(volume: &Volume, agent: &str) -> Option<Scope> {
    let agents = volume.call(calls::list_agents(Some(agent.to_owned()))).ok()?;
    agents.first()?.scope.clone()
}
