//! Prints and parses dates in UTC.
//!
//! The owner of a file can give it any time, but jiff's timestamps end a day before the year 10000. So times are passed
//! as seconds since 1970, and all of them can be printed.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

use crate::Timestamp;

/// The Gregorian calendar repeats after 400 years, weekdays included.
const CYCLE_YEARS: i64 = 400;
const CYCLE_SEC: i64 = 146_097 * 86_400;

/// Formats a time by a pattern of `strftime`, in which only `%Y` may stand for the year. As in ISO 8601, a year before 0
/// or after 9999 has a sign.
pub fn format(sec: i64, pattern: &str) -> String {
    let year = match year(sec) {
        year @ 0..=9999 => format!("{year:04}"),
        year => format!("{year:+05}"),
    };
    in_first_cycle(sec).strftime(&pattern.replace("%Y", &year)).to_string()
}

/// Formats a time as RFC 3339, in whole seconds.
pub fn rfc3339(sec: i64) -> String {
    format(sec, "%Y-%m-%dT%TZ")
}

/// The year that a time falls in.
pub fn year(sec: i64) -> i64 {
    i64::from(in_first_cycle(sec).year()) + sec.div_euclid(CYCLE_SEC) * CYCLE_YEARS
}

/// The same date and time of day in the 400 years from 1970.
fn in_first_cycle(sec: i64) -> DateTime {
    Offset::UTC.to_datetime(jiff::Timestamp::from_second(sec.rem_euclid(CYCLE_SEC)).unwrap_or_default())
}

/// Parses a date with a time and an offset, as in RFC 3339. A leap second counts as the second before it.
pub fn parse(text: &str) -> Option<Timestamp> {
    // ISO 8601 allows a typographic minus sign, and RFC 3339 any number of decimals. jiff takes neither.
    let mut text = text.replace('\u{2212}', "-");
    if let Some((whole, rest)) = text.split_once('.') {
        let (decimals, offset) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        text = format!("{whole}.{decimals:.9}{offset}");
    }
    let pieces = Pieces::parse(&text).ok()?;
    let time = pieces.time()?;
    let local = pieces.date().at(time.hour(), time.minute(), time.second(), 0).duration_since(in_first_cycle(0));
    Some(Timestamp {
        sec: local.as_secs() - i64::from(pieces.to_numeric_offset()?.seconds()),
        nsec: time.subsec_nanosecond().unsigned_abs(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_has_its_own_date() {
        for (sec, expected) in [
            (0, "Thu 1970-01-01 00:00:00"),
            (-1, "Wed 1969-12-31 23:59:59"),
            (951_782_400, "Tue 2000-02-29 00:00:00"),
            (253_402_300_799, "Fri 9999-12-31 23:59:59"),
            (253_402_300_800, "Sat +10000-01-01 00:00:00"),
            (-62_167_219_201, "Fri -0001-12-31 23:59:59"),
            (i64::MAX, "Sun +292277026596-12-04 15:30:07"),
            (i64::MIN, "Sun -292277022657-01-27 08:29:52"),
        ] {
            assert_eq!(format(sec, "%a %Y-%m-%d %T"), expected);
        }
    }

    #[test]
    fn all_of_rfc_3339_is_parsed() {
        for (text, sec, nsec) in [
            ("1970-01-01T02:00:01+02:00", 1, 0),
            ("1969-12-31 23:59:59.25z", -1, 250_000_000),
            ("1970-01-01t00:00:00.123456789987\u{2212}00:01", 60, 123_456_789),
            ("1970-01-01T00:00:60-00:00", 59, 0),
            ("0000-01-01T00:00:00Z", -62_167_219_200, 0),
            ("9999-12-31T23:59:59-23:59", 253_402_387_139, 0),
        ] {
            assert_eq!(parse(text), Some(Timestamp { sec, nsec }), "{text}");
        }
        for text in ["", "1700000000.5", "2026-01-31", "2026-01-31T09:00:00", "2026-02-30T09:00:00Z", "09:00:00Z"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
