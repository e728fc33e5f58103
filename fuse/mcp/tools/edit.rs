//! The tool `edit_file`.

use nexus_errors::{CodedResult, error};
use serde::Deserialize;

use super::call::{Answer, Call};
use super::{patch, read, write};

const MAX_FILE_BYTES: usize = 16 << 20;
const MAX_EDITS: usize = 1000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Edit {
    old_text: String,
    new_text: String,
}

pub(super) fn file(call: &Call<'_>) -> CodedResult<Answer> {
    let path = call.path()?;
    let edits = call.get::<Vec<Edit>>("edits")?;
    let is_dry_run = call.get_or_default::<bool>("dryRun")?;
    if edits.len() > MAX_EDITS {
        return Err(error!(LimitExceeded, "Invalid argument edits: expected at most {MAX_EDITS}"));
    }
    let stored = String::from_utf8(read::whole(&call.scope.fs, &path, MAX_FILE_BYTES)?)
        .map_err(|_| error!(InvalidInput, "Cannot edit '{}': it is not UTF-8 text", path.display()))?;
    let before = unix_lines(&stored);
    let after = edits.iter().try_fold(before.clone(), |text, edit| {
        let (old, new) = (unix_lines(&edit.old_text), unix_lines(&edit.new_text));
        let edited =
            if text.contains(&old) { Some(text.replacen(&old, &new, 1)) } else { reindented(&text, &old, &new) };
        let edited =
            edited.ok_or_else(|| error!(NotFound, "Could not find exact match for edit:\n{}", edit.old_text))?;
        let too_large =
            || error!(LimitExceeded, "Cannot edit '{}': it would grow beyond {MAX_FILE_BYTES} bytes", path.display());
        (edited.len() <= MAX_FILE_BYTES).then_some(edited).ok_or_else(too_large)
    })?;
    if !is_dry_run && after != before {
        let is_crlf = stored != before && stored.matches("\r\n").count() == stored.matches('\n').count();
        write::store(call, &path, after.replace('\n', if is_crlf { "\r\n" } else { "\n" }).as_bytes())?;
    }
    Ok(Answer::Text(patch::fenced(&path, &before, &after)))
}

fn unix_lines(text: &str) -> String {
    text.replace("\r\n", "\n")
}

/// Replaces the first lines that equal `old` but for the white space around them. The new lines get the indentation
/// of the first line that is replaced, and whatever they have beyond their counterparts in `old`.
fn reindented(text: &str, old: &str, new: &str) -> Option<String> {
    // A substring search in the trimmed lines takes linear time, however repetitive they are.
    let trimmed = |text: &str| text.split('\n').flat_map(|line| ["\n", line.trim()]).chain(["\n"]).collect::<String>();
    let haystack = trimmed(text);
    let start = haystack.split_at(haystack.find(&trimmed(old))?).0.matches('\n').count();
    let (mut lines, old): (Vec<_>, Vec<_>) = (text.split('\n').collect(), old.split('\n').collect());
    let base = indentation(lines.get(start)?);
    if base.len().saturating_mul(new.split('\n').count()) > MAX_FILE_BYTES {
        return None;
    }
    let place = |(index, line): (usize, &str)| {
        let (had, has) = (old.get(index).map_or(0, |line| indentation(line).len()), indentation(line).len());
        match index {
            0 => format!("{base}{}", line.trim_start()),
            _ if had > 0 && has > 0 => format!("{base}{}{}", " ".repeat(has.saturating_sub(had)), line.trim_start()),
            _ => line.to_owned(),
        }
    };
    let replacement = new.split('\n').enumerate().map(place).collect::<Vec<_>>().join("\n");
    lines.splice(start..start + old.len(), [replacement.as_str()]);
    Some(lines.join("\n"))
}

fn indentation(line: &str) -> &str {
    line.split_at(line.len() - line.trim_start().len()).0
}
