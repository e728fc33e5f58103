//! `nexus-fuse agent ls` and `agent show`: print agents.

use nexus_client::find::Volume;
use nexus_control::calls;
use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_services::api::{AgentInfo, Scope};

use crate::exit::CommandResult;
use crate::output::{Format, describe_containment, field, table};
use crate::services::{or_dash, time};

/// Prints a table of all agents that the caller may see.
pub(super) fn all(volume: &Volume, format: Format) -> CommandResult {
    let agents = volume.call(calls::list_agents(None))?;
    let row = |agent: &AgentInfo| {
        let [owner, state, generation, _, heartbeat, expires] = facts(agent).map(|(_, value)| value);
        [agent.name.clone(), owner, state, generation, heartbeat, expires]
    };
    let header = ["NAME", "OWNER", "STATE", "GENERATION", "HEARTBEAT", "EXPIRES"];
    format.print(&table(header, agents.iter().map(row)), &agents)
}

/// Prints one agent in full.
pub(super) fn one(volume: &Volume, name: &str, format: Format) -> CommandResult {
    let agent = volume.call(calls::list_agents(Some(name.to_owned())))?.into_iter().find(|agent| agent.name == name);
    let agent =
        agent.ok_or_else(|| error!(NotFound, "unknown agent {name}").hint("`nexus-fuse agent ls` lists the agents"))?;
    let mut lines = vec![format!("agent:{name}")];
    lines.extend(facts(&agent).map(|(label, value)| field(label, value)));
    for (title, scope) in [("Scope", &agent.scope), ("Scope of the latest run", &agent.run_scope)] {
        if let Some(scope) = scope {
            lines.extend([String::new(), title.to_owned()].into_iter().chain(rules(scope)));
        }
    }
    format.print(&lines, &agent)
}

fn facts(agent: &AgentInfo) -> [(&'static str, String); 6] {
    [
        ("Owner", agent.owner.clone()),
        ("State", agent.state.clone()),
        ("Generation", agent.generation.to_string()),
        ("Created", time(agent.created)),
        ("Heartbeat", or_dash(agent.heartbeat.map(time))),
        ("Expires", agent.expires.map_or_else(|| "never".to_owned(), time)),
    ]
}

fn rules(scope: &Scope) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(scope.read.iter().map(|path| field("Read", printable(&path.0))));
    lines.extend(scope.write.iter().map(|path| field("Write", printable(&path.0))));
    lines.extend(scope.hide.iter().map(|pattern| field("Hide", pattern)));
    lines.extend(scope.read_only.iter().map(|pattern| field("Read-only", pattern)));
    if scope.protects_git {
        lines.push(field("Git", "protected"));
    }
    lines.extend(scope.containment.iter().flat_map(describe_containment));
    lines
}
