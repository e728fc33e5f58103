//! Guards: their handlers, the operations and callers that they cover, and who may add them.

mod callers;
mod handlers;
mod operations;

use std::io;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;
use rustix::io::Errno;

use crate::services::dir::fails_with;
use crate::services::fixture::Volume;

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = vec![
        Case::new("a guard sees every way to do its operation", operations::every_way),
        Case::new("guards run by priority, for their principals, and refuse bad input", operations::selection),
        Case::new("a guard's command is confined, pinned, and guarded by the others", handlers::commands),
        Case::new("slow guards hold up neither other files nor the daemon's exit", handlers::slow),
        Case::new("a guard's webhook is signed and follows no redirect", handlers::webhooks),
        Case::new("an operator's guard stays in its subtree, and lapses with its rights", callers::operators),
        Case::new("guards cover restores and the owner's sessions, but not its plain mount", callers::owner),
        Case::new("guards cover a supervised mount with its zones and branches", callers::supervised).heavy(),
    ];
    if !lab.servers {
        cases.push(Case::new("guards hold on another node, and deny without the record store", callers::nodes).long());
    }
    cases
}

/// `hook add` with `words`, which spaces separate, and then the arguments `more`.
fn add(volume: &Volume, words: &str, more: &[&str]) -> Tool {
    volume.command(["hook", "add"]).args(words.split(' ')).args(more)
}

fn add_rule(volume: &Volume, words: &str, rule: &str) -> Check<String> {
    add(volume, words, &["--deny-if", rule]).ok().during(words)
}

#[track_caller]
fn vetoed<T: std::fmt::Debug>(result: io::Result<T>) -> Check {
    fails_with(Errno::PERM, result)
}

/// Checks that the latest denial in the audit log contains each of `parts`.
fn last_denial(volume: &Volume, parts: &[&str]) -> Check {
    let last = volume.events("--op denied")?.pop().map(|event| format!("{} {}", event.line(), event.detail));
    ensure!(last.as_ref().is_some_and(|last| parts.iter().all(|part| last.contains(part))), "no {parts:?} in {last:?}");
    Ok(())
}
