//! The audit log of irreversible zone operations: one line each, in `zones/audit.log` in the data directory.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use nexus_control::format::rfc3339;
use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, SystemClock};

/// How much of the end of the log is returned.
const MAX_READ_BYTES: usize = 64 << 10;

/// Durably records an operation on a zone, before it is carried out. `data` is the data directory.
pub(super) fn record(data: &Path, what: &str) -> CodedResult<()> {
    let dir = data.join("zones");
    let path = dir.join("audit.log");
    let what = printable(&what.replace('\n', " ")).to_string();
    tracing::warn!("{what}");
    let written = std::fs::create_dir_all(&dir).and_then(|()| {
        let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
        file.write_all(format!("{} {what}\n", rfc3339(SystemClock.now())).as_bytes())?;
        file.sync_all()
    });
    written.with_context(|| format!("cannot write {}, so nothing was changed", path.display()))
}

/// Returns the newest lines of the audit log.
pub(super) fn read(data: &Path) -> CodedResult<String> {
    let path = data.join("zones").join("audit.log");
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let bytes = text.as_bytes();
    let mut from = bytes.len().saturating_sub(MAX_READ_BYTES);
    while from > 0 && from < bytes.len() && bytes.get(from - 1) != Some(&b'\n') {
        from += 1;
    }
    Ok(text.get(from..).unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_returns_the_newest_complete_lines() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(read(data.path()), Ok(String::new()));
        record(data.path(), "one\ntwo").unwrap();
        let first = read(data.path()).unwrap();
        assert!(first.ends_with(" one two\n"), "{first}");
        for number in 0..3000 {
            record(data.path(), &format!("something that was done to a zone, number {number}")).unwrap();
        }
        let all = read(data.path()).unwrap();
        assert!(all.len() <= MAX_READ_BYTES && all.ends_with("number 2999\n") && !all.contains("one two"));
        assert!(all.starts_with("20"), "{}", &all[..40]);
    }
}
