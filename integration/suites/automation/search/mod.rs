//! `index` and `search`: keywords, rights, and semantic search with a simulated and a real model.

mod endpoint;
mod keywords;
mod semantic;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

use crate::services::TIMEOUT;
use crate::services::fixture::Volume;

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        Case::new("search finds words in any script and encoding, and refuses bad input", keywords::formats),
        Case::new("search follows writes, renames, merges, restores, gaps and crashes", keywords::changes),
        Case::new("search returns only what the caller may read now", keywords::rights),
    ];
    // These choose their own stores.
    if !lab.servers {
        cases.extend(semantic::cases());
        cases.push(
            Case::new("search indexes a zone once for the nodes that share a database", keywords::nodes).heavy().long(),
        );
    }
    cases
}

/// Runs a search, and returns its hits.
fn hits(command: Tool) -> Check<Vec<Value>> {
    let ended = command.arg("--json").run()?;
    let hits: Vec<Value> = status::parse(&ended.out).during(&ended.err)?;
    ensure!(ended.code == i32::from(hits.is_empty()), "wrong exit status: {ended:?}");
    Ok(hits)
}

/// Runs a search, and returns the paths from the volume's root, best first.
fn paths(volume: &Volume, command: Tool) -> Check<Vec<String>> {
    let root = format!("{}/", volume.root.0.display());
    Ok(hits(command)?
        .iter()
        .map(|hit| hit.get("path").and_then(Value::as_str).unwrap_or("not UTF-8").replace(&root, ""))
        .collect())
}

fn search(volume: &Volume, arguments: &str) -> Tool {
    volume.command(["search"]).args(arguments.split(' '))
}

fn finds(volume: &Volume, arguments: &str, expected: &[&str]) -> Check {
    let found = paths(volume, search(volume, arguments))?;
    ensure!(found == expected, "search {arguments}: expected {expected:?}, got {found:?}");
    Ok(())
}

/// Waits for a result without `index wait`, whose scan would hide a missed event.
fn comes_to_find(volume: &Volume, arguments: &str, expected: &[&str]) -> Check {
    // Reading the log copies the waiting events at once.
    volume.ok("log --op gap")?;
    let mut found = Vec::new();
    let waited = wait_until(&format!("search {arguments} finds {expected:?}"), TIMEOUT, || {
        found = paths(volume, search(volume, arguments))?;
        Ok(found == expected)
    });
    waited.during(format!("after finding {found:?}"))
}

fn metric(volume: &Volume, name: &str) -> Check<u64> {
    let text = volume.ok("metrics .")?;
    let value = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.rsplit(' ').next());
    Ok(value.unwrap_or_default().parse()?)
}
