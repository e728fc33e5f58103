//! The Amazon S3 errors that the server simulates: <https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html>.
//!
//! | Request | Error |
//! |---|---|
//! | key `nexus-expired` | `ExpiredToken` |
//! | key `nexus-reader`, to change anything | `AccessDenied` |
//! | bucket `abroad`, signed for another region than eu-west-1 | `AuthorizationHeaderMalformed` |
//! | a deletion, while the file `deny-deletions` is beside the buckets | `AccessDenied` |
//! | a missing bucket | `NoSuchBucket`; s3s-fs would create it at the first upload |
//! | a date that is more than 15 minutes off | `RequestTimeTooSkewed` |
//!
//! Each secret key equals its access key.

use std::path::PathBuf;

use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};
use time::{Date, Duration, Month, OffsetDateTime, Time};

/// A bucket in another region, and that region.
const ABROAD: (&str, &str) = ("abroad", "eu-west-1");
/// The allowed clock skew.
const MAX_SKEW: Duration = Duration::minutes(15);

/// The access keys that the server knows.
pub struct Keys;

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        match access_key {
            "nexus-test" | "nexus-reader" => Ok(access_key.into()),
            "nexus-expired" => Err(s3_error!(ExpiredToken, "The provided token has expired.")),
            _ => Err(s3_error!(InvalidAccessKeyId, "The key does not exist in our records.")),
        }
    }
}

/// The checks applied to correctly signed requests.
pub struct Rules {
    /// The directory that holds the buckets.
    pub dir: PathBuf,
    /// The delay before each request.
    pub delay: std::time::Duration,
}

#[async_trait::async_trait]
impl S3Access for Rules {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let Some(credentials) = request.credentials() else {
            return Err(s3_error!(AccessDenied, "Anonymous access is forbidden."));
        };
        let now = OffsetDateTime::now_utc();
        if moment(header("x-amz-date")).is_some_and(|when| (now - when).abs() > MAX_SKEW) {
            return Err(s3_error!(
                RequestTimeTooSkewed,
                "The difference between the request time and now is too large."
            ));
        }
        let bucket = request.s3_path().get_bucket_name();
        let operation = request.s3_op().name();
        if bucket.is_some_and(|bucket| operation != "CreateBucket" && !self.dir.join(bucket).exists()) {
            return Err(s3_error!(NoSuchBucket, "The specified bucket does not exist."));
        }
        let (abroad, region) = ABROAD;
        if bucket == Some(abroad) && !header("authorization").contains(&format!("/{region}/")) {
            return Err(s3_error!(AuthorizationHeaderMalformed, "The region is wrong; expecting '{region}'"));
        }
        let reads = ["Get", "Head", "List"].iter().any(|begins| operation.starts_with(begins));
        let is_refused_deletion = operation.starts_with("Delete") && self.dir.join("deny-deletions").exists();
        if credentials.access_key == "nexus-reader" && !reads || is_refused_deletion {
            return Err(s3_error!(AccessDenied, "Access Denied"));
        }
        Ok(())
    }
}

/// Parses a date such as `20261127T151656Z`.
fn moment(text: &str) -> Option<OffsetDateTime> {
    let part = |from: usize, to: usize| text.get(from..to)?.parse::<u8>().ok();
    let month = Month::try_from(part(4, 6)?).ok()?;
    let date = Date::from_calendar_date(text.get(..4)?.parse().ok()?, month, part(6, 8)?).ok()?;
    let time = Time::from_hms(part(9, 11)?, part(11, 13)?, part(13, 15)?).ok()?;
    Some(date.with_time(time).assume_utc())
}
