//! The tools that read files and their attributes.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use nexus::{File, Fs};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::date;
use serde_json::json;

use super::call::{Answer, Call, MAX_RESULT_BYTES, require_regular};
use crate::failure::failure;
use crate::scope::uri_of_path;

const MAX_PATHS: usize = 1000;
/// The first piece that is read from the end of a file.
const TAIL_BYTES: u64 = 64 << 10;

pub(super) fn text(call: &Call<'_>) -> CodedResult<Answer> {
    let fs = &call.scope.fs;
    let path = call.path()?;
    let lines = |name| match call.get_or_default::<f64>(name)? {
        count if count < 0.0 => Err(error!(InvalidInput, "Invalid argument {name}: expected a number of lines")),
        count => Ok(count.ceil() as usize),
    };
    let part = match (lines("head")?, lines("tail")?) {
        (0, 0) => return Ok(Answer::Text(lossy(&whole(fs, &path, MAX_RESULT_BYTES)?))),
        (count, 0) => head(open(fs, &path)?, count),
        (0, count) => tail(open(fs, &path)?, count),
        _ => return Err(error!(InvalidInput, "Cannot specify both head and tail parameters simultaneously")),
    };
    part.map(Answer::Text).map_err(|error| failure(&error, "read", &path))
}

pub(super) fn several(call: &Call<'_>) -> CodedResult<Answer> {
    let paths: Vec<String> = call.get("paths")?;
    if !(1..=MAX_PATHS).contains(&paths.len()) {
        return Err(error!(InvalidInput, "Invalid argument paths: expected 1 to {MAX_PATHS} paths"));
    }
    let mut room = MAX_RESULT_BYTES;
    let read = |typed: &String| match call.scope.resolve(typed).and_then(|path| whole(&call.scope.fs, &path, room)) {
        Ok(content) => {
            room -= content.len();
            format!("{typed}:\n{}\n", lossy(&content))
        }
        Err(problem) => format!("{typed}: Error - {problem}"),
    };
    Ok(Answer::Text(paths.iter().map(read).collect::<Vec<_>>().join("\n---\n")))
}

pub(super) fn media(call: &Call<'_>) -> CodedResult<Answer> {
    let path = call.path()?;
    let advice = "Make a smaller copy, for example by scaling an image down, and read that";
    let data = BASE64_STANDARD.encode(at_most(&call.scope.fs, &path, MAX_RESULT_BYTES, advice)?);
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let (kind, subtype) = match extension.as_str() {
        same @ ("png" | "jpeg" | "gif" | "webp" | "bmp") => ("image", same),
        "jpg" => ("image", "jpeg"),
        "svg" => ("image", "svg+xml"),
        same @ ("wav" | "ogg" | "flac") => ("audio", same),
        "mp3" => ("audio", "mpeg"),
        _ => {
            let resource = json!({ "uri": uri_of_path(&path), "mimeType": "application/octet-stream", "blob": data });
            return Ok(Answer::Media(json!({ "type": "resource", "resource": resource })));
        }
    };
    Ok(Answer::Media(json!({ "type": kind, "data": data, "mimeType": format!("{kind}/{subtype}") })))
}

pub(super) fn info(call: &Call<'_>) -> CodedResult<Answer> {
    let path = call.path()?;
    let file = call.scope.fs.metadata(&path).map_err(|error| failure(&error, "stat", &path))?;
    let date = |time: io::Result<SystemTime>| {
        let sec = match time.unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_secs() as i64,
            Err(before) => (before.duration().as_secs() as i64).saturating_neg(),
        };
        date::format(sec, "%a %b %d %Y %T GMT+0000 (Coordinated Universal Time)")
    };
    Ok(Answer::Text(format!(
        "size: {}\ncreated: {}\nmodified: {}\naccessed: {}\nisDirectory: {}\nisFile: {}\npermissions: {:03o}",
        file.len(),
        date(file.created()),
        date(file.modified()),
        date(file.accessed()),
        file.is_dir(),
        file.is_file(),
        file.mode() & 0o777
    )))
}

/// Reads a file, unless it has more than `max_bytes`.
pub(super) fn whole(fs: &Fs, path: &Path, max_bytes: usize) -> CodedResult<Vec<u8>> {
    at_most(fs, path, max_bytes, "read_text_file can return its head or tail")
}

fn at_most(fs: &Fs, path: &Path, max_bytes: usize, advice: &str) -> CodedResult<Vec<u8>> {
    let mut content = Vec::new();
    let mut file = open(fs, path)?.take(max_bytes as u64 + 1);
    file.read_to_end(&mut content).map_err(|error| failure(&error, "read", path))?;
    if content.len() > max_bytes {
        return Err(error!(
            LimitExceeded,
            "File too large: '{}' has more than {max_bytes} bytes. {advice}",
            path.display()
        ));
    }
    Ok(content)
}

fn open(fs: &Fs, path: &Path) -> CodedResult<File> {
    let regular = fs.metadata(path).and_then(|metadata| require_regular(&metadata));
    regular.and_then(|()| File::open(fs, path)).map_err(|error| failure(&error, "open", path))
}

fn head(file: File, count: usize) -> io::Result<String> {
    // More than a result can hold, so that a text that is cut here is marked as truncated.
    let mut reader = BufReader::with_capacity(64 << 10, file.take(MAX_RESULT_BYTES as u64 + 2));
    let mut content = Vec::new();
    for _ in 0..count {
        if reader.read_until(b'\n', &mut content)? == 0 {
            break;
        }
    }
    Ok(lossy(content.strip_suffix(b"\n").unwrap_or(&content)))
}

/// Counts lines as tail(1) does. The reference server would count the empty text after a final newline.
fn tail(mut file: File, count: usize) -> io::Result<String> {
    let size = file.seek(SeekFrom::End(0))?;
    for length in [TAIL_BYTES, MAX_RESULT_BYTES as u64] {
        let (start, mut content) = (size.saturating_sub(length), Vec::new());
        file.seek(SeekFrom::Start(start))?;
        (&mut file).take(length).read_to_end(&mut content)?;
        let text = lossy(&content).replace("\r\n", "\n");
        match text.strip_suffix('\n').unwrap_or(&text).rmatch_indices('\n').nth(count - 1) {
            Some((newline, _)) => return Ok(text.split_at(newline + 1).1.to_owned()),
            None if start == 0 => return Ok(text),
            None => {}
        }
    }
    Err(io::Error::other(format!("These lines have more than {MAX_RESULT_BYTES} bytes")))
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
