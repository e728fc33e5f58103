//! Request and bandwidth limits of stores, as settings.

use std::fmt;
use std::str::FromStr;

use nexus_drivers::object_store::StoreLimits;

use super::input;

/// The lowest accepted rate. Below it, requests would wait for hours.
const MIN_RATE: u64 = 1 << 10;
/// The highest rate that the store list, a TOML file, can hold.
const MAX_RATE: u64 = i64::MAX as u64;
/// The text for "no limit".
const NONE: &str = "none";

/// A bandwidth limit in bytes per second: `10M`, `512K/s`, `100Mbit/s`, or `none` for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rate(pub Option<u64>);

/// A limit on requests in flight, or `none` for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Count(pub Option<u32>);

/// A partial update of a store's limits. `None` leaves a limit unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LimitsChange {
    /// The limit on requests in flight.
    pub max_requests: Option<Count>,
    /// The upload bandwidth limit.
    pub upload: Option<Rate>,
    /// The download bandwidth limit.
    pub download: Option<Rate>,
}

impl LimitsChange {
    /// Returns the limits after the update.
    pub fn apply_to(self, before: StoreLimits) -> StoreLimits {
        StoreLimits {
            max_requests: self.max_requests.map_or(before.max_requests, |count| count.0),
            upload: self.upload.map_or(before.upload, |rate| rate.0),
            download: self.download.map_or(before.download, |rate| rate.0),
        }
    }

    /// Whether the update changes nothing.
    pub fn is_empty(self) -> bool {
        self == LimitsChange::default()
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Rate, String> {
        if input::is_unlimited(text) {
            return Ok(Rate(None));
        }
        let bytes = input::rate(text)?;
        if bytes < MIN_RATE {
            return Err(format!("{text:?} is too slow: give 1K a second or more, or none for no limit"));
        }
        Ok(Rate(Some(bytes.min(MAX_RATE))))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            // Not rounded, so that it parses back to the same value.
            Some(rate) => write!(f, "{rate}"),
            None => f.write_str(NONE),
        }
    }
}

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Count, String> {
        // Accepts the form that `store ls` prints.
        let number = input::clean(text).trim_end_matches(" at once").trim_end_matches(" requests");
        match input::count(number) {
            _ if input::is_unlimited(text) => Ok(Count(None)),
            Ok(count @ 1..=10_000) => Ok(Count(Some(count as u32))),
            _ => Err(format!("invalid number of requests {text:?}: give 1 to 10000, or none for no limit")),
        }
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(count) => count.fmt(f),
            None => f.write_str(NONE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_and_formatted() {
        for (text, rate) in [("none", None), ("1K", Some(1024)), ("10M/s", Some(10 << 20)), ("2000", Some(2000))] {
            assert_eq!(text.parse(), Ok(Rate(rate)), "{text}");
            assert_eq!(Rate(rate).to_string().parse(), Ok(Rate(rate)));
        }
        for text in ["", "0", "1023", "fast", "1M/h", "-1"] {
            assert!(text.parse::<Rate>().is_err(), "{text}");
        }
        assert_eq!(("none".parse(), "7".parse()), (Ok(Count(None)), Ok(Count(Some(7)))));
        assert_eq!((" Unlimited".parse(), "4 requests at once".parse()), (Ok(Count(None)), Ok(Count(Some(4)))));
        assert_eq!(("OFF".parse(), "100Mb/s".parse()), (Ok(Rate(None)), Ok(Rate(Some(12_500_000)))));
        for text in ["0", "10001", "", "many"] {
            assert!(text.parse::<Count>().unwrap_err().contains("1 to 10000"), "{text}");
        }
    }

    #[test]
    fn an_update_keeps_the_limits_that_it_omits() {
        let before = StoreLimits { max_requests: Some(4), upload: Some(5000), download: None };
        assert_eq!(LimitsChange::default().apply_to(before), before);
        let change = LimitsChange { upload: Some(Rate(None)), download: Some(Rate(Some(9000))), max_requests: None };
        assert_eq!(change.apply_to(before), StoreLimits { max_requests: Some(4), upload: None, download: Some(9000) });
        assert!(!change.is_empty() && LimitsChange::default().is_empty());
    }
}
