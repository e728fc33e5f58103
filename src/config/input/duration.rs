//! Durations: `90s`, `1h30m`, `5 min`, `01:30:00`, `PT5M`.

use std::time::Duration;

use super::number::{Decimal, TOO_LARGE};
use super::{clean, is_blank};

const EXPECTED: &str = "expected a number and a unit, such as 30s, 5m, 1h30m or 7d";
const SECOND_NS: u128 = 1_000_000_000;

/// Longer durations are cut to this one, 136 years, so that adding one to a clock never overflows.
const LONGEST: Duration = Duration::from_secs(u32::MAX as u64);

/// Parses a duration. A number without a unit is in seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    parse(clean(text), true).map_err(|why| invalid(text, why))
}

/// Parses a duration for a setting that has no obvious unit, so a bare number is refused.
pub fn duration_with_unit(text: &str) -> Result<Duration, String> {
    parse(clean(text), false).map_err(|why| invalid(text, why))
}

/// Parses a duration for a setting that is kept in whole seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    whole_seconds(text, duration(text)?)
}

/// The seconds of `time`, which was parsed from `text`. A fraction is refused rather than rounded.
pub fn whole_seconds(text: &str, time: Duration) -> Result<u64, String> {
    if time.subsec_nanos() == 0 { Ok(time.as_secs()) } else { Err(invalid(text, "it must be whole seconds")) }
}

fn invalid(text: &str, why: &str) -> String {
    format!("invalid duration {text:?}: {why}")
}

fn parse(text: &str, bare_is_seconds: bool) -> Result<Duration, &'static str> {
    let nanoseconds = match Decimal::split(text, EXPECTED) {
        Ok((number, "")) if bare_is_seconds => number.times(SECOND_NS)?,
        Ok((_, "")) => return Err("it has no unit; add ms, s, m, h or d"),
        _ if text.contains(':') => clock(text)?,
        _ => match text.strip_prefix(['P', 'p']) {
            Some(rest) => iso_8601(&rest.to_ascii_lowercase())?,
            None => sum(text)?,
        },
    };
    let seconds = u64::try_from(nanoseconds / SECOND_NS).map_err(|_| TOO_LARGE)?;
    Ok(Duration::new(seconds, (nanoseconds % SECOND_NS) as u32).min(LONGEST))
}

/// `HH:MM:SS`, in nanoseconds.
fn clock(text: &str) -> Result<u128, &'static str> {
    let parts: Option<Vec<u32>> = text.split(':').map(|part| part.parse().ok()).collect();
    match *parts.ok_or(EXPECTED)?.as_slice() {
        [hours, minutes @ ..60, seconds @ ..60] => {
            Ok((u128::from(hours) * 3600 + u128::from(minutes * 60 + seconds)) * SECOND_NS)
        }
        [_, _] => Err("it may be hours and minutes, or minutes and seconds; write it like 1h30m or 1m30s"),
        _ => Err(EXPECTED),
    }
}

/// What follows the `P` of an ISO 8601 duration, in nanoseconds.
fn iso_8601(text: &str) -> Result<u128, &'static str> {
    let (days, time) = text.split_once('t').unwrap_or((text, ""));
    if days.contains('m') {
        return Err("months and years have no fixed length; use days");
    }
    sum(&format!("{days}{time}"))
}

/// One or more numbers with units, in nanoseconds.
fn sum(text: &str) -> Result<u128, &'static str> {
    let (mut total, mut rest) = (0u128, text);
    loop {
        let (number, after) = Decimal::split(rest, EXPECTED)?;
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        // Next to another unit, as in 1H30M, a capital M can only be minutes.
        if unit == "M" && rest.len() == text.len() && after.is_empty() {
            return Err("M may mean minutes or months; write m or min for minutes");
        }
        total = total.checked_add(number.times(unit_ns(unit)?)?).ok_or(TOO_LARGE)?;
        rest = after.trim_start_matches(|c| is_blank(c) || c == ',');
        rest = rest.strip_prefix("and ").unwrap_or(rest);
        if rest.is_empty() {
            return Ok(total);
        }
    }
}

fn unit_ns(unit: &str) -> Result<u128, &'static str> {
    Ok(match unit.to_lowercase().as_str() {
        "us" | "µs" | "usec" => 1_000,
        "ms" | "msec" | "millisecond" | "milliseconds" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3600 * SECOND_NS,
        "d" | "day" | "days" => 86_400 * SECOND_NS,
        "w" | "wk" | "week" | "weeks" => 7 * 86_400 * SECOND_NS,
        "mo" | "month" | "months" | "y" | "yr" | "year" | "years" => {
            return Err("months and years have no fixed length; use days");
        }
        _ => return Err(EXPECTED),
    })
}
