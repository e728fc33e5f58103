//! Members that sleep, lag, sit behind a firewall or come back from a copy. No timeout may cost a save.

mod links;
mod restored;
mod saves;
mod sleep;

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::conditions::bandwidth::needs_tbf;
use super::{Node, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::status;
use nexus_harness::tool::wait_until;

pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("absences: a member that is catching up serves no old text", links::catching_up)
            .requires(|_| needs_tbf()),
        Case::new("absences: reads are current as soon as a partition ends", links::healed).long(),
        Case::new("absences: a leader that nobody can reach is replaced", links::incoming_blocked).idle(),
        Case::new("absences: a leader that can reach nobody is not told to recover", links::outgoing_blocked).idle(),
        Case::new("absences: a save survives sleep in an eventual zone", |lab| sleep::save(lab, "eventual")).long(),
        Case::new("absences: a save survives sleep in a fast zone", |lab| sleep::save(lab, "fast")),
        Case::new("absences: a conflict after sleep loses nothing in an eventual zone", sleep::eventual_conflict)
            .long(),
        Case::new("absences: a save survives sleep in a strong zone", sleep::buffered),
        Case::new("absences: a save survives a crash and a revocation", sleep::killed),
        Case::new("absences: a save that conflicts after sleep is kept and reported", sleep::conflict),
        Case::new("absences: a restored laptop says that it is outdated", |lab| {
            restored::laptop(lab, restored::Leader::Known)
        })
        .long(),
        Case::new("absences: a restored laptop is found out under a leader that it does not know", |lab| {
            restored::laptop(lab, restored::Leader::JoinedSince)
        }),
    ];
    cases.extend(saves::cases());
    cases
}

/// The conditions of a node's volume.
pub(super) fn conditions(node: &Node) -> Check<Vec<Value>> {
    let status = status::volume(&node.mount)?;
    Ok(status.pointer("/health/conditions").and_then(Value::as_array).cloned().unwrap_or_default())
}

/// The message of a node's error of this kind, if it has one.
fn error(node: &Node, kind: &str) -> Check<Option<String>> {
    let found = conditions(node)?.into_iter().find(|found| found["kind"] == kind && found["severity"] == "error");
    Ok(found.map(|found| found.get("message").and_then(Value::as_str).unwrap_or_default().to_owned()))
}

/// Waits until a node reports an error of this kind, and returns its message.
fn await_error(node: &Node, kind: &str) -> Check<String> {
    let mut message = None;
    let waited = wait_until(&format!("status reports {kind}"), TIMEOUT, || {
        message = error(node, kind)?;
        Ok(message.is_some())
    });
    waited.during(format!("{:?}", conditions(node)?))?;
    Ok(message.unwrap_or_default())
}

/// Waits for `status` to name the directory of rejected changes. Returns the file in it whose name ends with `name`.
pub(super) fn await_rejected(node: &Node, name: &str) -> Check<PathBuf> {
    await_kept(&await_error(node, "zone_changes_rejected")?, name)
}

/// The same for a copy of late text, which is no error.
fn await_late_text(node: &Node, name: &str) -> Check<PathBuf> {
    let mut warning = None;
    wait_until("status warns of late text", TIMEOUT, || {
        warning = conditions(node)?.into_iter().find(|found| found["kind"] == "zone_late_text_kept");
        Ok(warning.is_some())
    })?;
    let warning = warning.unwrap_or_default();
    ensure!(warning.get("severity").is_some_and(|severity| severity == "warning"), "{warning}");
    await_kept(warning.get("message").and_then(Value::as_str).unwrap_or_default(), name)
}

fn await_kept(message: &str, name: &str) -> Check<PathBuf> {
    let Some(dir) = message.split(' ').find(|word| word.ends_with("/zones/rejected")) else { fail!("{message}") };
    let mut found = PathBuf::new();
    wait_until(&format!("{name} is kept"), TIMEOUT, || {
        for rejection in fs::read_dir(dir)? {
            let rejection = rejection?;
            // It gets its name when it is complete.
            if rejection.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            for file in fs::read_dir(rejection.path())? {
                let path = file?.path();
                if path.to_string_lossy().ends_with(name) && path.with_file_name("changes.txt").exists() {
                    found = path;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    })?;
    Ok(found)
}
