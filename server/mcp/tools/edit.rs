//! The tool `edit_file`.

use nexus_errors::{CodedResult, error};
use serde::Deserialize;

use super::call::{Answer, Call};
use super::replace::{replace, unix_lines};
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
    let edited = edits
        .iter()
        .try_fold(stored.clone(), |text, edit| replace(&text, &edit.old_text, &edit.new_text, MAX_FILE_BYTES))?;
    if !is_dry_run && edited != stored {
        write::store(call, &path, edited.as_bytes())?;
    }
    Ok(Answer::Text(patch::fenced(&path, &unix_lines(&stored), &unix_lines(&edited))))
}
