//! The text forms of the values in replies, for the command line and the dashboard.

use nexus::config::ByteSize;
use nexus_kernel::util::text::printable;

use crate::RawPath;

/// A size in binary units, such as "1.5 MiB".
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// A count with its noun: "1 file", "2 files".
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A duration in its two largest units.
pub fn duration(sec: u64) -> String {
    match (sec / 86_400, sec / 3600 % 24, sec / 60 % 60, sec % 60) {
        (0, 0, 0, seconds) => format!("{seconds} s"),
        (0, 0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (0, hours, minutes, _) => format!("{hours} h {minutes} min"),
        (days, hours, _, _) => format!("{days} d {hours} h"),
    }
}

/// A command as one line, with quotes around the words that need them.
pub fn command_line(argv: &[RawPath]) -> String {
    let word = |word: &RawPath| match printable(&word.0).to_string() {
        text if !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_./=:,@%+".contains(c)) => text,
        text => format!("'{}'", text.replace('\'', r"'\''")),
    };
    argv.iter().map(word).collect::<Vec<_>>().join(" ")
}
