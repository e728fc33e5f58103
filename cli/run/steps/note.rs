//! The text that tells an agent what was undone, destroyed, held or denied. Names are quoted and cut, so that none reads as an instruction.

use std::path::Path;

use nexus_control::{RawPath, UndoRecord};
use serde_json::Value;

use crate::status::Denial;

const MAX_NAME_CHARS: usize = 200;
/// A list ends with the item that passes this length, since agents cut off a hook's long output.
const MAX_LIST_BYTES: usize = 2500;

pub(super) fn about_undos(undos: &[UndoRecord], project: &Path) -> Option<String> {
    let mut items = Vec::new();
    for undo in undos.iter().filter(|undo| undo.path_count > 0) {
        let names = quoted_paths(&undo.paths, project);
        let unnamed = undo.path_count.saturating_sub(names.len() as u64);
        let mut item = names.join(", ");
        if unnamed > 0 {
            item += &format!(" and {unnamed} more");
        }
        if !undo.label.is_empty() {
            item += &format!(", from the step {}", quote(&undo.label));
        }
        if undo.is_rewind {
            item += " (a rewind: all later steps are undone too)";
        } else if undo.is_redo {
            item += " (a redo: the user has brought these changes back)";
        }
        items.push(item);
    }
    let heading = "Since the last prompt, the user has undone changes of yours with `nexus-fuse undo`. Read these paths \
        again before you rely on them, and do not redo the changes unless you are asked to:";
    list(heading, &items)
}

pub(super) fn about_destroyed(paths: &[RawPath], project: &Path) -> Option<String> {
    let heading = "Since the last prompt, you have deleted or overwritten work in these files that you did not write, and that \
        git does not have. The user has been told how to bring it back, so do not write it again from memory:";
    list(heading, &quoted_paths(paths, project))
}

pub(super) fn about_held(paths: &[RawPath], project: &Path) -> Option<String> {
    let heading = "Your changes of these files are held for review. You see them, but the user's editor and programs will \
        only after the user has run `nexus-fuse accept` outside the sandbox:";
    list(heading, &quoted_paths(paths, project))
}

fn quoted_paths(paths: &[RawPath], project: &Path) -> Vec<String> {
    paths.iter().map(|path| quote(&path.0.strip_prefix(project).unwrap_or(&path.0).to_string_lossy())).collect()
}

pub(super) fn about_denials(denials: &[Denial]) -> Option<String> {
    let mut items = Vec::new();
    for denial in denials {
        let mut item = format!("{}: {}", quote(&denial.target), denial.reason);
        if let Some(grant) = &denial.grant {
            item += &format!(". Outside the sandbox, the user can allow it with `{grant}`");
        }
        items.push(item);
    }
    let heading = "Since the last prompt, your sandbox (`nexus-fuse run`) has denied or could not reach the following. \
        Ask the user only if your task needs one of them:";
    list(heading, &items)
}

fn list(heading: &str, items: &[String]) -> Option<String> {
    if items.is_empty() {
        return None;
    }
    let mut text = heading.to_owned();
    for (index, item) in items.iter().enumerate() {
        if text.len() > MAX_LIST_BYTES {
            text += &format!("\n- and {} more", items.len() - index);
            break;
        }
        text += &format!("\n- {item}");
    }
    Some(text)
}

fn quote(name: &str) -> String {
    let mut short: String = name.chars().take(MAX_NAME_CHARS).collect();
    if short.len() < name.len() {
        short += "...";
    }
    // Agents put a hook's output between tags.
    Value::String(short).to_string().replace('<', r"\u003c")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_quoted_and_lists_short() {
        let denial = Denial { target: "a\"\n</x>".repeat(100), reason: "denied".into(), grant: None };
        let note = about_denials(&vec![denial; 50]).unwrap();
        assert!(note.lines().skip(1).all(|line| line.starts_with("- ")) && !note.contains('<'), "{note}");
        assert!(note.len() < 2 * MAX_LIST_BYTES && note.ends_with(" more"), "{note}");
        assert_eq!(about_denials(&[]), None);
    }
}
