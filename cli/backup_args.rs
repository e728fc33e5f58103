//! The values of the flags that select a backup, and that say how long backups are kept.

use jiff::tz::TimeZone;
use nexus::backup::{BackupChoice, KeepTier};
use nexus::config::input;
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::date;
use nexus_kernel::util::text::printable;

use crate::output::duration;

/// The help of `--at`.
pub(crate) const AT_HELP: &str = "Take the newest backup up to this time: a local one such as 14:00 or '2026-01-31 14:00', \
    2026-01-31T13:00:00Z, an age such as 2h, or @UNIXSECONDS";

/// Parses a time, or the number of a backup.
pub(crate) fn parse_choice(text: &str) -> CodedResult<BackupChoice> {
    match input::clean(text).parse() {
        Ok(number) => Ok(BackupChoice::Number(number)),
        Err(_) => parse_time_ms(text).map(BackupChoice::Until),
    }
}

/// Parses a time or an age into Unix milliseconds. A time without a fraction includes all of its second.
pub(crate) fn parse_time_ms(text: &str) -> CodedResult<i64> {
    let text = input::clean(text);
    time_ms(text, jiff::Timestamp::now(), TimeZone::system()).ok_or_else(|| {
        error!(InvalidInput, "invalid time {}", printable(text))
            .hint("give one such as 14:00, '2026-01-31 14:00', 2026-01-31T13:00:00Z, 2h or @UNIXSECONDS")
    })
}

fn time_ms(text: &str, now: jiff::Timestamp, zone: TimeZone) -> Option<i64> {
    let rest_of_second = if text.contains('.') { 0 } else { 999 };
    if let Some(seconds) = text.strip_prefix('@') {
        return seconds.parse::<i64>().ok()?.checked_mul(1000)?.checked_add(rest_of_second);
    }
    if !text.contains(':') {
        let age = input::duration_with_unit(text).ok()?;
        return now.as_millisecond().checked_sub(age.as_millis().try_into().ok()?);
    }
    if let Some(time) = date::parse(text) {
        return Some(time.sec * 1000 + i64::from(time.nsec / 1_000_000) + rest_of_second);
    }
    let local = |text: &str| {
        let formats = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M"];
        let time =
            formats.iter().find_map(|format| jiff::civil::DateTime::strptime(format, text.replace('T', " ")).ok());
        Some(time?.to_zoned_datetime(zone.clone()).ok()?.timestamp().as_millisecond())
    };
    if let Some(time_ms) = local(text) {
        return Some(time_ms + rest_of_second);
    }
    // A time of day is the latest one that has passed.
    let today = now.to_zoned_datetime(zone.clone()).date();
    let mut times = [today, today.yesterday().ok()?].into_iter().filter_map(|day| local(&format!("{day} {text}")));
    times.find(|time_ms| *time_ms <= now.as_millisecond()).map(|time_ms| time_ms + rest_of_second)
}

/// The help of `--keep-backups`.
pub(crate) const KEEP_HELP: &str = "How long the store keeps earlier backups and their content, such as 12h or 30d; 0 keeps \
    only the newest. Tiers thin them, as in 2d,daily:90d,monthly:730d";

/// Says for how long backups are kept, given the longest time and any tiers.
pub(crate) fn describe_keep(keep_sec: u64, tiers: &[KeepTier]) -> String {
    let describe = |tier: &KeepTier| match tier.every_seconds {
        0 => format!("all for {}", duration(tier.keep_seconds)),
        every => format!("one every {} for {}", duration(every), duration(tier.keep_seconds)),
    };
    match tiers {
        [] => format!("for {}", duration(keep_sec)),
        tiers => format!("in tiers: {}", Vec::from_iter(tiers.iter().map(describe)).join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_is_local_and_has_passed() {
        let parse = |text| time_ms(text, "2026-01-31T12:00:00Z".parse().unwrap(), TimeZone::fixed(jiff::tz::offset(2)));
        for (text, same) in [
            ("14:00", "2026-01-31T12:00:00.999Z"),
            ("14:01", "2026-01-30T12:01:00.999Z"),
            ("9:05:07", "2026-01-31T07:05:07.999Z"),
            ("2026-01-02 03:04", "2026-01-02T01:04:00.999Z"),
            ("2026-01-02T03:04:05.006", "2026-01-02T01:04:05.006Z"),
            ("2h", "2026-01-31T10:00:00.000Z"),
            ("@60", "1970-01-01T00:01:00Z"),
        ] {
            assert_eq!(parse(text), Some(parse(same).unwrap()), "{text}");
        }
        for wrong in ["", "25:00", "14:00+05", "2026-01-31", "@", "yesterday"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
