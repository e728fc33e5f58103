//! The text forms of the values in replies, for the command line and the dashboard.

use nexus::config::ByteSize;
use nexus_kernel::Timestamp;
use nexus_kernel::util::date;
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

/// Formats a time as RFC 3339, in UTC with milliseconds.
pub fn rfc3339(time: Timestamp) -> String {
    format!("{:04}-{}.{:03}Z", date::year(time.sec), date::format(time.sec, "%m-%dT%T"), time.nsec / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        for (sec, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399, "2000-02-28T23:59:59.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_709_251_200, "2024-03-01T00:00:00.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
            (253_402_300_800, "10000-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(rfc3339(Timestamp { sec, nsec: 0 }), expected);
        }
        assert!(rfc3339(Timestamp { sec: 0, nsec: 987_654_321 }).ends_with(".987Z"));
    }
}
