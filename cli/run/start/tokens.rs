//! Gives a run its secrets, and deals with the tokens in the settings of its MCP servers, which an agent has to read.
//!
//! The value of a `--secret` gets its stand-in there, and any other token a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use nexus_client::notice::shell_word;
use nexus_errors::CodedResult;
use nexus_mount::confine::secrets;
use nexus_services::api::{RawPath, Redaction, RuleRole, SecretRules};
use nexus_services::escape_pattern;
use nexus_services::secrets::credentials::{is_secret_setting, redaction};
use serde_json::Value;

use crate::home::document;
use crate::plan::Plan;
use crate::rules::covers;
use crate::secrets::ProjectFiles;

/// The keys under which agents list their servers.
const SERVER_KEYS: [&str; 3] = ["mcpServers", "mcp_servers", "mcp"];
const MAX_NAMED: usize = 5;

/// By the name of the secret.
type Values = BTreeMap<String, String>;

pub(super) fn equip(plan: &mut Plan, project: Option<&ProjectFiles>) -> CodedResult<()> {
    // `secrets::equip` reads the values, and refuses a copy that has one. These are checked once they have their stand-ins.
    let with_servers = plan.sandbox.copies.iter().filter(|copy| copy.content.windows(3).any(|part| part == b"mcp"));
    let paths: Vec<_> = with_servers.map(|copy| copy.path.clone()).collect();
    let copies: Vec<_> = plan.sandbox.copies.extract_if(.., |copy| paths.contains(&copy.path)).collect();
    let sources = std::mem::take(&mut plan.secrets.sources);
    if !sources.is_empty() {
        secrets::equip(&mut plan.sandbox, &plan.secrets.rules, sources)?;
    }
    let values = match &plan.sandbox.interceptor {
        Some(interceptor) => interceptor.values()?,
        None => Values::new(),
    };
    for mut copy in copies {
        if let Some(mut settings) = document::parse(&copy.path, &copy.content) {
            let original = settings.clone();
            put_stand_ins(&mut settings, &values);
            if settings != original {
                copy.content = document::encode(&copy.path, &settings).unwrap_or(copy.content);
            }
            plan.warnings.0.extend(warning(&copy.path, &settings));
        }
        secrets::check_lacks_values(&plan.sandbox, copy.path.display(), &copy.content)?;
        plan.sandbox.copies.push(copy);
    }
    project.map_or(Ok(()), |project| mask_in_project(plan, project, &values))
}

/// Changes only the servers, since a login in the same file is written back.
fn put_stand_ins(settings: &mut Value, values: &Values) {
    let Value::Object(table) = settings else { return };
    for (key, value) in table {
        if !SERVER_KEYS.contains(&key.as_str()) {
            put_stand_ins(value, values);
            continue;
        }
        let text = value.to_string();
        if let Some(found) = redaction::find(&text, values)
            && let Some(text) = redaction::apply(&text, &found)
            && let Ok(servers) = serde_json::from_str(&text)
        {
            *value = servers;
        }
    }
}

fn mask_in_project(plan: &mut Plan, project: &ProjectFiles, values: &Values) -> CodedResult<()> {
    let path = project.dir.join(Redaction::FILE);
    // The command cannot read what its user cannot.
    let Ok(content) = project.read(&path) else { return Ok(()) };
    let scope = &mut plan.run.scope;
    if scope.hide.iter().any(|pattern| covers(pattern, &path)) {
        return Ok(());
    }
    let mut text = String::from_utf8_lossy(&content).into_owned();
    if let Some(found) = redaction::find(&text, values) {
        let pattern = escape_pattern(&path);
        let obstacle = if path.is_symlink() {
            Some("it is a link".to_owned())
        } else if scope.holding.role(&format!("{pattern}/")) == RuleRole::Lifted
            || plan.sandbox.binds.iter().any(|bind| bind.target == path)
        {
            Some("a flag shows it as it is".to_owned())
        } else {
            project.check_can_hide(&path).err().map(|error| error.to_string())
        };
        text = redaction::apply(&text, &found).unwrap_or(text);
        if let Some(obstacle) = obstacle {
            let names = Vec::from_iter(found.byte_ranges.into_keys()).join(", ");
            plan.warnings.0.push(format!("the value of {names} stays readable in {}: {obstacle}", shell_word(&path)));
        } else {
            secrets::check_lacks_values(&plan.sandbox, path.display(), text.as_bytes())?;
            scope.hide.push(pattern.clone());
            scope.holding.roles.insert(pattern, RuleRole::Held);
            scope.holding.masked.push(RawPath(path.clone()));
            scope.holding.unliftable.push(RawPath(path.clone()));
            scope.holding.redaction = Some(found);
        }
    }
    if let Ok(settings) = serde_json::from_str(text.trim_start_matches('\u{feff}')) {
        plan.warnings.0.extend(warning(&path, &settings));
    }
    Ok(())
}

fn warning(path: &Path, settings: &Value) -> Option<String> {
    let mut servers = BTreeSet::new();
    let mut option = None;
    for text in document::texts(settings) {
        // In a list of arguments, `--api-key` is the key of the next one.
        let key = option.take().or(text.key.last().cloned()).unwrap_or_default();
        if text.value.starts_with('-') && !text.value.contains('=') {
            option = Some(text.value);
        } else if is_secret_setting(&key, &text.value)
            && !text.value.contains(SecretRules::STAND_IN_PREFIX)
            && !text.value.starts_with(['/', '~', '.', '{'])
            && !key.ends_with("env_var")
        {
            servers
                .extend(text.key.iter().skip_while(|key| !SERVER_KEYS.contains(&key.as_str())).nth(1).map(shell_word));
        }
    }
    if servers.is_empty() {
        return None;
    }
    Some(format!(
        "the command can read the MCP token of {} in {}. To hide it, export it as NAME and give --secret NAME@HOST",
        Vec::from_iter(servers.into_iter().take(MAX_NAMED)).join(", "),
        shell_word(path)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_is_reported_until_it_has_a_stand_in() {
        for server in [
            json!({ "env": { "API_KEY": "dummy-1234", "TOKEN_FILE": "/a", "TOKEN": "${TOKEN}" } }),
            json!({ "headers": { "Authorization": "Bearer dummy-1234" } }),
            json!({ "args": ["-y", "--api-key", "dummy-1234", "serve"] }),
            json!({ "url": "https://h/?token=dummy-1234" }),
        ] {
            let mut settings = json!({ "apiKey": "own", "projects": { "/p": { "mcpServers": { "db": server } } } });
            let line = warning("f".as_ref(), &settings).unwrap();
            assert!(line.contains("of db in f") && !line.contains("dummy"), "{line}");
            put_stand_ins(&mut settings, &[("KEY".into(), "dummy-1234".into())].into());
            assert_eq!(warning("f".as_ref(), &settings), None);
        }
    }
}
