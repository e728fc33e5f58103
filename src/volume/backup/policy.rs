//! [`KeepPolicy`]: which earlier backups the user wants, as tiers.
//!
//! `2d,daily:90d,monthly:730d` has three: all backups for two days, the last of each day for 90 days, and the last of each
//! 30 days for two years. A backup stays while any tier wants it.

use std::time::Duration;

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use crate::config::input;

const HOUR_S: u64 = 3600;
pub(super) const DAY_S: u64 = 24 * HOUR_S;
/// The words for intervals.
const INTERVALS: [(&str, u64); 6] = [
    ("all", 0),
    ("hourly", HOUR_S),
    ("daily", DAY_S),
    ("weekly", 7 * DAY_S),
    ("monthly", 30 * DAY_S),
    ("yearly", 365 * DAY_S),
];
/// Every backup lists the kept ones, which limits their number.
pub(super) const MAX_BACKUPS: u64 = 2000;

/// Keeps the last backup of each interval for some time after the next one was made.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct KeepTier {
    /// Intervals are counted from 1970 in UTC. With 0, it keeps all backups.
    pub every_seconds: u64,
    /// For how long.
    pub keep_seconds: u64,
}

/// The tiers that a user has set, densest first. Without any, only the newest backup stays.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeepPolicy(Vec<KeepTier>);

impl KeepPolicy {
    /// Keeps only the newest backup.
    pub(crate) const NEWEST: KeepPolicy = KeepPolicy(Vec::new());

    /// Keeps all backups for some time.
    pub(crate) fn all_for(keep_seconds: u64) -> KeepPolicy {
        KeepPolicy(Vec::from_iter((keep_seconds > 0).then_some(KeepTier { every_seconds: 0, keep_seconds })))
    }

    /// The policy with these [`KeepPolicy::tiers`], or else with this plain time.
    pub fn new(keep_seconds: u64, mut tiers: Vec<KeepTier>) -> CodedResult<KeepPolicy> {
        if tiers.is_empty() {
            return Ok(KeepPolicy::all_for(keep_seconds));
        }
        tiers.sort_unstable();
        if tiers.windows(2).any(|pair| matches!(pair, [one, next] if one.every_seconds == next.every_seconds)) {
            return Err(error!(InvalidInput, "two tiers have the same interval").hint("keep the longer one"));
        }
        if tiers.iter().any(|tier| tier.every_seconds > tier.keep_seconds) {
            return Err(error!(InvalidInput, "a tier is shorter than its interval")
                .hint("the interval comes first, and then the time to keep, as in daily:90d"));
        }
        let counts = tiers.iter().filter_map(|tier| tier.keep_seconds.checked_div(tier.every_seconds));
        let count = counts.fold(0, u64::saturating_add);
        if count > MAX_BACKUPS {
            return Err(error!(LimitExceeded, "the tiers would keep {count} backups, and the limit is {MAX_BACKUPS}")
                .hint("use longer intervals"));
        }
        tiers.retain(|tier| tier.keep_seconds > 0);
        Ok(KeepPolicy(tiers))
    }

    /// Parses what a user has typed.
    pub fn parse(text: &str) -> CodedResult<KeepPolicy> {
        let text = input::clean(text);
        // A plain time may have the same characters, as in 1,5h or 01:30:00.
        let plain = parse_seconds(text);
        if plain.is_ok() || !text.contains(':') {
            return plain.map(KeepPolicy::all_for);
        }
        let tiers = text.split(',').filter(|tier| !input::clean(tier).is_empty()).map(parse_tier);
        KeepPolicy::new(0, tiers.collect::<CodedResult<_>>()?)
    }

    /// The form in files and mount options: seconds, such as `172800+86400:7776000`.
    pub fn encode(&self) -> String {
        let encode = |tier: &KeepTier| match tier.every_seconds {
            0 => tier.keep_seconds.to_string(),
            every => format!("{every}:{}", tier.keep_seconds),
        };
        if self.0.is_empty() { "0".to_owned() } else { Vec::from_iter(self.0.iter().map(encode)).join("+") }
    }

    /// Reverses [`KeepPolicy::encode`].
    pub(crate) fn decode(text: &str) -> Option<KeepPolicy> {
        let decode = |tier: &str| {
            let (every, keep) = tier.split_once(':').unwrap_or(("0", tier));
            Some(KeepTier { every_seconds: every.parse().ok()?, keep_seconds: keep.parse().ok()? })
        };
        KeepPolicy::new(0, text.split('+').map(decode).collect::<Option<_>>()?).ok()
    }

    /// The time of the longest tier.
    pub fn keep_seconds(&self) -> u64 {
        self.0.iter().map(|tier| tier.keep_seconds).max().unwrap_or(0)
    }

    /// All tiers, or none for a plain time.
    pub fn tiers(&self) -> Vec<KeepTier> {
        if self.0.iter().any(|tier| tier.every_seconds > 0) { self.0.clone() } else { Vec::new() }
    }

    /// How long all backups stay.
    pub(crate) fn time_for_all(&self) -> Duration {
        Duration::from_secs(self.0.iter().find(|tier| tier.every_seconds == 0).map_or(0, |tier| tier.keep_seconds))
    }

    /// The tiers with an interval. That for all backups implies a daily one, which thinning must leave.
    pub(crate) fn sparse_tiers(&self) -> impl Iterator<Item = KeepTier> {
        self.0.iter().map(|tier| match tier.every_seconds {
            0 => KeepTier { every_seconds: DAY_S.max(tier.keep_seconds / MAX_BACKUPS), ..*tier },
            _ => *tier,
        })
    }
}

fn parse_tier(text: &str) -> CodedResult<KeepTier> {
    let (every, keep) = text.split_once(':').unwrap_or(("all", text));
    let every = input::clean(every);
    let every_seconds = match INTERVALS.iter().find(|(word, _)| word.eq_ignore_ascii_case(every)) {
        Some((_, seconds)) => *seconds,
        None => parse_seconds(every).map_err(|_| {
            error!(InvalidInput, "invalid interval \"{}\"", printable(every))
                .hint("give hourly, daily, weekly, monthly, yearly or a time, as in 2d,daily:90d,monthly:730d")
        })?,
    };
    Ok(KeepTier { every_seconds, keep_seconds: parse_seconds(keep)? })
}

/// Only 0 needs no unit.
fn parse_seconds(text: &str) -> CodedResult<u64> {
    if input::clean(text) == "0" {
        return Ok(0);
    }
    input::duration_with_unit(text).and_then(|time| input::whole_seconds(text, time)).or_code(ErrorCode::InvalidInput)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_user_types_is_stored_in_seconds() {
        for (typed, stored) in [
            ("0", "0"),
            ("01:30:00", "5400"),
            ("all:2d", "172800"),
            ("Monthly:730d, 2d,daily: 90d,", "172800+86400:7776000+2592000:63072000"),
            ("0,6h:1w", "21600:604800"),
        ] {
            let policy = KeepPolicy::parse(typed).unwrap();
            assert_eq!(policy.encode(), stored);
            assert_eq!(KeepPolicy::decode(stored), Some(policy));
        }
    }

    #[test]
    fn a_tier_that_cannot_be_meant_is_refused() {
        for (typed, why) in [
            ("", "invalid duration"),
            (":", "invalid interval"),
            ("daily:90", "no unit"),
            ("90d:1d", "shorter than its interval"),
            ("1d:7d,daily:9d", "same interval"),
            ("hourly:365d", "8760 backups"),
            ("dayly:9d", "invalid interval"),
        ] {
            let error = KeepPolicy::parse(typed).unwrap_err().to_string();
            assert!(error.contains(why), "{typed}: {error}");
        }
    }
}
