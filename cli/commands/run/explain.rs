//! `nexus-fuse run --explain`: prints what a command would see.

use nexus_kernel::util::text::printable;
use nexus_run::{Explanation, Plan, PromptSource, Site};
use nexus_sandbox::{Shown, relay};
use nexus_services::api::RuleRole;

use crate::output::{describe_containment, field, section, table};
use crate::project_disk::ProjectDisk;

pub(super) fn lines(explanation: Explanation) -> Vec<String> {
    let Plan { site, run: new, sandbox, containment, .. } = &explanation.plan;
    let principal = match site {
        Site::Workspace(_) => "the token's principal".to_owned(),
        _ => format!("agent:{}", new.agent),
    };
    let mut lines = vec![principal, field("Command", printable(&new.command))];
    lines.push(field(if site.is_tracked() { "Tracked" } else { "Volume" }, printable(site.top())));
    if site.is_tracked()
        && let Some(disk) = ProjectDisk::examine(site.top())
    {
        lines.push(field("Disk", disk.describe()));
    }
    if let Some(remote) = site.remote() {
        lines.push(field("Server", format!("{}, with paths from its top", remote.servers)));
    }
    if let Some(branch) = &new.branch {
        let frozen = if new.frozen { " (frozen)" } else { "" };
        lines.push(field("Branch", format!("{}{frozen}", printable(branch))));
    }
    match explanation.plan.prompts {
        Some(PromptSource::Hook) => lines.push(field("Steps", "at each prompt, by a hook")),
        Some(PromptSource::Acp) => lines.push(field("Steps", "at each prompt, by --acp")),
        None => {}
    }
    let scope = &new.scope;
    lines.extend(scope.read.iter().map(|path| field("Read", printable(&path.0))));
    lines.extend(scope.write.iter().map(|path| field("Write", printable(&path.0))));
    lines.extend(scope.hide.iter().map(|pattern| field("Hide", describe_pattern(pattern))));
    for pattern in &scope.read_only {
        lines.push(field(
            if scope.holding.role(pattern).holds() { "Hold" } else { "Read-only" },
            describe_pattern(pattern),
        ));
    }
    for (pattern, role) in &scope.holding.roles {
        match role {
            RuleRole::Inspected => lines.push(field("Inspect", describe_pattern(pattern))),
            RuleRole::Lifted => lines.push(field("Lifted", printable(pattern.trim_end_matches('/')))),
            _ => {}
        }
    }
    if scope.protects_git {
        lines.push(field("Git", if scope.holding.git { "protected, by holding changes" } else { "protected" }));
    }
    if sandbox.network.is_empty() {
        lines.push(field("Network", "open"));
    }
    lines.extend(containment.iter().flat_map(describe_containment));
    let is_used =
        |set: &&relay::HostSet| sandbox.network.iter().flat_map(|rules| &rules.allow_host).any(|host| host == set.name);
    lines.extend(relay::SETS.iter().filter(is_used).map(|set| field(set.name, set.hosts.join(", "))));
    lines.extend(explanation.plan.saved.flags().iter().map(|flag| field("Saved", flag)));
    let secrets = &explanation.plan.secrets;
    for (name, hosts) in &secrets.rules.hosts {
        for host in hosts {
            let limit = if secrets.rules.forges.contains(host) { ", for reads and new pull requests" } else { "" };
            lines.push(field("Secret", format!("{name} at {host}{limit}")));
        }
    }
    if let Some(push) = &secrets.rules.push {
        lines.push(field(
            "Push",
            printable(&format!("{} to {}/{}", push.branches.join(", "), push.host, push.repository)),
        ));
    }
    lines.extend(secrets.masked.iter().map(|path| field("Mask", printable(path))));
    // Values may be secret.
    let names = sandbox.env.keys().map(|name| printable(name).to_string());
    let passes = |name: &String| sandbox.network.is_empty() || !relay::PROXY_VARIABLES.contains(&name.as_str());
    lines.push(field("Variables", names.filter(passes).collect::<Vec<_>>().join(", ")));
    let left_out = std::env::vars_os().map(|(name, _)| name).filter(|name| !sandbox.env.contains_key(name));
    let mut left_out: Vec<_> = left_out.map(|name| printable(&name).to_string()).collect();
    left_out.sort();
    if !left_out.is_empty() {
        lines.push(field("Not passed", left_out.join(", ")));
    }

    let rows = explanation.paths.into_iter().map(|(path, shown)| {
        let access = match shown {
            Shown::ReadOnly => "read-only".to_owned(),
            Shown::Writable(source) if source == path => "writable, without log or undo".to_owned(),
            Shown::Writable(source) => format!("writable, stored in {}", printable(&source)),
            Shown::Private => "empty and private".to_owned(),
            Shown::Copy => "a copy".to_owned(),
            Shown::Hidden => "hidden".to_owned(),
            Shown::View => "under the rules above, with log and undo".to_owned(),
        };
        [printable(&path).to_string(), access]
    });
    lines.extend(section(table(["PATH", "ACCESS"], rows)));
    lines
}

/// A pattern as `--lift` takes it.
fn describe_pattern(pattern: &str) -> String {
    match pattern.strip_prefix("**!").and_then(|rest| rest.split_once('/')) {
        Some((except, rest)) => printable(&format!("**/{rest}  (not in {})", except.replace('!', " or "))).to_string(),
        None => printable(pattern).to_string(),
    }
}
