//! [`Schedule`]: when a cron expression is due in its time zone. Times are arguments, in seconds since 1970.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::store::Trigger;
use crate::api::RawPath;
use crate::api::triggers::{CronSpec, Missed};
use crate::error::{Result, invalid};
use crate::scheduler::NewJob;

/// The variables of a schedule's jobs.
pub(super) const VARIABLES: [&str; 3] = ["trigger.name", "event.op", "event.time"];
/// A run that is later than this has been missed.
const MAX_DELAY_SEC: i64 = 60;
const MAX_BYTES: usize = 512;
/// The name and the values of each field. The first is optional.
const FIELDS: [(&str, &str); 6] = [
    ("second", "0-59"),
    ("minute", "0-59"),
    ("hour", "0-23"),
    ("day of the month", "1-31"),
    ("month", "1-12 or JAN-DEC"),
    ("day of the week", "0-7 or SUN-SAT"),
];

pub(crate) struct Schedule {
    cron: Cron,
    zone: TimeZone,
    missed: Missed,
}

impl Schedule {
    /// Checks a new schedule, and returns it in the form to store.
    pub(super) fn checked(spec: &CronSpec, now: i64) -> Result<CronSpec> {
        let cron = spec.cron.trim_start_matches('\u{feff}').split_whitespace().collect::<Vec<_>>().join(" ");
        let spec = CronSpec { cron, timezone: spec.timezone.trim().to_owned(), missed: spec.missed };
        let schedule = Schedule::parse(&spec)?;
        schedule.after(now).ok_or_else(|| invalid!("the cron expression {:?} is never due", spec.cron))?;
        Ok(CronSpec { timezone: schedule.zone.iana_name().map_or(spec.timezone, str::to_owned), ..spec })
    }

    pub(super) fn parse(spec: &CronSpec) -> Result<Schedule> {
        let name = &spec.timezone;
        let zone = if name.eq_ignore_ascii_case("UTC") { Some(TimeZone::UTC) } else { TimeZone::get(name).ok() };
        let zone = zone.filter(|zone| zone.iana_name().is_some()).ok_or_else(|| {
            invalid!("unknown time zone {name:?}: expected a name in /usr/share/zoneinfo, such as Europe/Berlin")
        })?;
        Ok(Schedule { cron: parse_expression(&spec.cron)?, zone, missed: spec.missed })
    }

    /// Returns the first run after a time.
    pub(super) fn after(&self, sec: i64) -> Option<i64> {
        Some(self.cron.find_next_occurrence(&self.local(sec)?, false).ok()?.timestamp().as_second())
    }

    /// Returns the run to submit at `now`, if any, and the next one. `next` has been reached.
    pub(super) fn due(&self, next: i64, now: i64) -> (Option<i64>, Option<i64>) {
        if now - next <= MAX_DELAY_SEC {
            return (Some(next), self.after(next));
        }
        let previous = self.local(now).and_then(|now| self.cron.find_previous_occurrence(&now, true).ok());
        let last = previous.map_or(next, |time| time.timestamp().as_second().max(next));
        ((self.missed == Missed::RunOnce || now - last <= MAX_DELAY_SEC).then_some(last), self.after(now))
    }

    /// Whether waiting for `next` would pass over a run that is further ahead than the clocks of two nodes may differ.
    pub(super) fn skips_runs(&self, now: i64, next: i64) -> bool {
        self.after(now + MAX_DELAY_SEC).is_some_and(|run| run < next)
    }

    /// Returns the job of a run.
    pub(super) fn job(&self, trigger: &Trigger, sec: i64) -> NewJob {
        let values = [trigger.name.clone(), "cron".to_owned(), self.show(sec)];
        trigger.job(Vec::new(), VARIABLES, values.map(|value| RawPath(value.into())))
    }

    /// A time as RFC 3339, with the offset of the time zone.
    fn show(&self, sec: i64) -> String {
        self.local(sec).map(|time| time.timestamp().display_with_offset(time.offset()).to_string()).unwrap_or_default()
    }

    fn local(&self, sec: i64) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(sec).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

fn parse_expression(text: &str) -> Result<Cron> {
    if text.len() > MAX_BYTES {
        return Err(invalid!("a cron expression has at most {MAX_BYTES} bytes"));
    }
    let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build();
    let (fields, parse) = (Vec::from_iter(text.split_whitespace()), |text: &str| parser.parse(text).ok());
    // A step counts within its field, so `*/90` would not mean every 90 minutes.
    for (field, span) in fields.iter().rev().zip([7, 12, 31, 24, 60, 60]) {
        if field.split(',').filter_map(|item| item.split_once('/')?.1.parse::<u64>().ok()).any(|step| step > span) {
            return Err(invalid!("invalid cron expression {text:?}: the step of {field:?} can be at most {span}"));
        }
    }
    if let Some(cron) = parse(text).filter(|_| fields.len() <= FIELDS.len()) {
        return Ok(cron);
    }
    // The parser does not say where it has failed, so each field is tried alone.
    let names = FIELDS.iter().skip(FIELDS.len().saturating_sub(fields.len())).filter(|_| matches!(fields.len(), 5 | 6));
    for (position, (field, (name, values))) in fields.iter().zip(names).enumerate() {
        let alone: Vec<_> = (0..fields.len()).map(|other| if other == position { *field } else { "*" }).collect();
        if parse(&alone.join(" ")).is_none() {
            return Err(invalid!(
                "invalid cron expression {text:?}: field {}, the {name}, is {field:?}: expected {values}, or a form such \
                 as *, 1,3, 1-5 or */2",
                position + 1
            ));
        }
    }
    Err(invalid!(
        "invalid cron expression {text:?}: expected five fields (minute, hour, day of the month, month, day of the week), \
         six with the second first, or @hourly, @daily, @weekly, @monthly or @yearly"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_750_000_000;

    fn spec(cron: &str, timezone: &str) -> CronSpec {
        CronSpec { cron: cron.to_owned(), timezone: timezone.to_owned(), missed: Missed::RunOnce }
    }

    fn sec(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second()
    }

    /// The next runs in Berlin, where 02:00 to 03:00 is skipped on 2025-03-30 and repeated on 2025-10-26.
    fn runs<const N: usize>(cron: &str, from: &str) -> [String; N] {
        let (schedule, mut at) = (Schedule::parse(&spec(cron, "Europe/Berlin")).unwrap(), sec(from));
        [(); N].map(|()| {
            at = schedule.after(at).unwrap();
            schedule.show(at)[8..].to_owned()
        })
    }

    #[test]
    fn a_fixed_time_runs_once_when_the_clock_changes() {
        assert_eq!(runs("30 2 * * *", "2025-03-29T12:00:00Z"), ["30T03:00:00+02:00", "31T02:30:00+02:00"]);
        assert_eq!(runs("15,45 2 * * *", "2025-03-29T12:00:00Z"), ["30T03:00:00+02:00", "31T02:15:00+02:00"]);
        assert_eq!(runs("30 2 * * *", "2025-10-25T12:00:00Z"), ["26T02:30:00+02:00", "27T02:30:00+01:00"]);
    }

    #[test]
    fn an_interval_keeps_its_length_when_the_clock_changes() {
        assert_eq!(runs("30 * * * *", "2025-03-30T00:00:00Z"), ["30T01:30:00+01:00", "30T03:30:00+02:00"]);
        assert_eq!(runs("30 * * * *", "2025-10-26T00:00:00Z"), ["26T02:30:00+02:00", "26T02:30:00+01:00"]);
    }

    #[test]
    fn missed_runs_give_one_job_or_none() {
        const HOUR: i64 = 3600;
        let due = |missed, now| Schedule::parse(&CronSpec { missed, ..spec("@hourly", "UTC") }).unwrap().due(HOUR, now);
        assert_eq!(due(Missed::Skip, HOUR + 60), (Some(HOUR), Some(2 * HOUR)));
        assert_eq!(due(Missed::Skip, HOUR + 61), (None, Some(2 * HOUR)));
        assert_eq!(due(Missed::Skip, 9 * HOUR + 5), (Some(9 * HOUR), Some(10 * HOUR)));
        assert_eq!(due(Missed::RunOnce, 9 * HOUR + 900), (Some(9 * HOUR), Some(10 * HOUR)));
    }

    #[test]
    fn an_error_names_the_bad_field() {
        assert!(parse_expression("*/90 * * * *").is_err_and(|error| error.to_string().contains("at most 60")));
        for (cron, problem) in [
            ("0 24 * * *", "field 2, the hour, is \"24\""),
            ("*/0 * * * *", "field 1, the minute"),
            ("0 0 0 * * FUNDAY", "field 6, the day of the week"),
            ("0 0 * 99999999999999999999 *", "field 4, the month"),
            ("0 0 9-é * *", "field 3, the day of the month"),
            ("0 0 30 2 *", "is never due"),
            ("* * * *", "expected five fields"),
            ("* * * * * * *", "expected five fields"),
            ("@reboot", "expected five fields"),
            ("", "expected five fields"),
        ] {
            let error = Schedule::checked(&spec(cron, "UTC"), NOW).unwrap_err().to_string();
            assert!(error.contains(problem), "{cron}: {error}");
        }
        for zone in ["Mars/Olympus", "../../etc/passwd", "Etc/Unknown", ""] {
            let error = Schedule::checked(&spec("@daily", zone), NOW).unwrap_err();
            assert!(error.to_string().starts_with("unknown time zone"));
        }
    }

    #[test]
    fn a_schedule_is_stored_in_its_plain_form() {
        let typed = spec("\u{feff}0  9\t* * mon-fri\r\n", "europe/berlin");
        assert_eq!(Schedule::checked(&typed, NOW), Ok(spec("0 9 * * mon-fri", "Europe/Berlin")));
    }
}
