//! Finds and reads the script of a hook, job or manifest, which is stored with its command.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use nexus_client::find;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_services::api::Blob;

const MAX_SCRIPT_BYTES: u64 = 256 << 10;
/// The programs whose first argument is a script. Digits and dots may follow these names.
const INTERPRETERS: [&str; 9] = ["sh", "bash", "dash", "zsh", "python", "node", "perl", "ruby", "php"];

/// Reads the script of a command, and returns it with its position. Relative paths start at `dir`.
///
/// The script is the program if that is given by a path, or the file that a known interpreter runs. A binary that is
/// given by an absolute path outside all Nexus mounts is run where it is.
pub fn script(argv: &[OsString], dir: &Path) -> CodedResult<Option<(usize, Blob)>> {
    let Some(program) = argv.first().map(Path::new) else { return Ok(None) };
    let name = program.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_installed = program.is_absolute() || program.components().count() == 1;
    let is_interpreter =
        is_installed && INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'));
    let (position, typed) = match is_interpreter.then(|| script_argument(name, argv, dir)).flatten() {
        Some(found) => found,
        _ if program.as_os_str().as_encoded_bytes().contains(&b'/') => (0, program),
        _ => return Ok(None),
    };
    let (path, mut content) = (dir.join(typed), Vec::new());
    File::open(&path)
        .and_then(|file| file.take(MAX_SCRIPT_BYTES + 1).read_to_end(&mut content))
        .with_context(|| format!("cannot read the script {}", printable(typed)))?;
    let is_installed = typed.is_absolute() && path.canonicalize().is_ok_and(|path| find::around(&path).is_none());
    if content.starts_with(b"\x7fELF") && is_installed {
        return Ok(None);
    }
    if content.len() as u64 > MAX_SCRIPT_BYTES {
        return Err(error!(
            LimitExceeded,
            "{} is too large to pin: the limit is 256 KiB. Install it, and give its absolute path",
            printable(typed)
        ));
    }
    let first_line = content.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_runnable = first_line.starts_with(b"#!") && !first_line.ends_with(b"\r");
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&content);
    if position == 0 && text.starts_with("#!") && !is_runnable {
        // A Windows tool has saved it. Linux would not find its interpreter, and a shell would take each carriage return
        // for a part of a word.
        if has_errors {
            return Err(error!(InvalidInput, "{}, line 1: the line ends in a carriage return", printable(typed)));
        }
        content = text.replace("\r\n", "\n").into_bytes();
    }
    Ok(Some((position, Blob(content))))
}

/// Finds the script among an interpreter's arguments. After an option, it is the first that names a file, since the
/// others may be the values of options.
fn script_argument<'a>(interpreter: &str, argv: &'a [OsString], dir: &Path) -> Option<(usize, &'a Path)> {
    // The options that give the program's text or module instead.
    let inline: &[u8] = match interpreter {
        name if name.ends_with("sh") => b"cs",
        name if name.starts_with("python") => b"cm",
        name if name.starts_with("php") => b"r",
        _ => b"eE",
    };
    for (position, word) in argv.iter().enumerate().skip(1) {
        match word.as_encoded_bytes() {
            b"-" | b"--eval" | b"--print" => break,
            [b'-', b'-', ..] => {}
            [b'-', letters @ ..] if letters.iter().any(|letter| inline.contains(letter)) => break,
            [b'-', ..] => {}
            _ if position == 1 || dir.join(word).is_file() => return Some((position, Path::new(word))),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_is_the_program_or_the_argument_of_an_interpreter() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.sh"), "\u{feff}#!/bin/sh\r\ntrue\r\n").unwrap();
        let find = |line: &str| script(&line.split(' ').map(OsString::from).collect::<Vec<_>>(), dir.path());
        assert_eq!(find("./a.sh x"), Ok(Some((0, Blob(b"#!/bin/sh\ntrue\n".to_vec())))));
        std::fs::write(dir.path().join("utf16"), b"\xff\xfe#\0!\0x\0\r\0\n\0").unwrap();
        assert_eq!(find("./utf16"), Ok(Some((0, Blob(b"#!x\n".to_vec())))));
        assert_eq!(find("/usr/bin/python3.12 a.sh").unwrap().unwrap().0, 1);
        assert_eq!(find("bash -e -o pipefail a.sh").unwrap().unwrap().0, 4);
        for line in ["cat a.sh", "sh -ec a.sh", "python3 -m pytest a.sh", "/bin/sh"] {
            assert_eq!(find(line), Ok(None), "{line}");
        }
        assert!(find("./missing.sh").unwrap_err().to_string().starts_with("cannot read the script ./missing.sh"));
    }
}
