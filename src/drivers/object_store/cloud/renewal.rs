//! [`Renewed`]: the keys of an AWS profile, which last an hour where they are temporary, and a mount for months. Their
//! file is read again and again, and a `credential_process` is run anew before its keys expire:
//! <https://docs.aws.amazon.com/sdkref/latest/guide/feature-process-credentials.html>.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use nexus_kernel::error::{Error, Result};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::Mutex;

use super::BoxFuture;
use super::profile::{self, CredentialsFile, Keys};

/// Keys are looked for no more often.
const PAUSE: Duration = Duration::from_secs(1);
/// A command's keys are used for half of the time that they have left, and for this at the most.
const LONGEST: Duration = Duration::from_secs(3600);
/// How long a command may take, and bytes that it may print.
const COMMAND: (Duration, u64) = (Duration::from_secs(30), 1 << 20);

/// Gives the client library the keys for each request.
pub struct Renewed {
    /// `None` for the files that AWS's own tools use.
    file: Option<CredentialsFile>,
    last: Arc<Mutex<Option<Looked>>>,
}

struct Looked {
    keys: Result<Arc<AwsCredential>>,
    at: Instant,
    /// By the wall clock, which goes on while a machine sleeps.
    due: SystemTime,
}

/// What a command prints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Printed {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl Renewed {
    /// Those in this file, or in the usual ones.
    pub fn new(file: Option<CredentialsFile>) -> Renewed {
        Renewed { file, last: Arc::default() }
    }

    async fn keys(&self) -> Result<Arc<AwsCredential>> {
        let mut last = self.last.clone().lock_owned().await;
        if let Some(last) = last.as_ref().filter(|last| last.at.elapsed() < PAUSE || SystemTime::now() < last.due) {
            return last.keys.clone();
        }
        let file = self.file.clone();
        // What it finds is noted also if this request is given up meanwhile.
        let renewed = tokio::task::spawn_blocking(move || {
            let (keys, due) = match (look(file.as_ref()), last.take().and_then(|last| last.keys.ok())) {
                (Ok((keys, due)), _) => (Ok(Arc::new(keys)), due),
                // A file may be half written just now, and the old keys good still.
                (Err(error), Some(old)) => {
                    log::warn!("the keys from before are used: {error}");
                    (Ok(old), SystemTime::now() + 10 * PAUSE)
                }
                (Err(error), None) => (Err(error), SystemTime::UNIX_EPOCH),
            };
            last.insert(Looked { keys, at: Instant::now(), due }).keys.clone()
        });
        renewed.await.unwrap_or_else(|error| Err(Error::Unavailable(error.to_string())))
    }
}

/// The keys, and when to look again.
fn look(file: Option<&CredentialsFile>) -> Result<(AwsCredential, SystemTime)> {
    let profile = file.map_or_else(profile::aws, |file| file.aws().map(Some))?;
    match profile.ok_or_else(|| Error::Unavailable("the default profile has no keys any more".into()))?.keys {
        Keys::Given { key, secret, token } => {
            Ok((AwsCredential { key_id: key, secret_key: secret, token }, SystemTime::UNIX_EPOCH))
        }
        Keys::Printed(line) => run(&line, SystemTime::now())
            .map_err(|why| Error::Unavailable(format!("the profile's credential_process gives no keys: {why}"))),
    }
}

/// Errors repeat nothing of what was printed.
fn run(line: &str, now: SystemTime) -> std::result::Result<(AwsCredential, SystemTime), String> {
    let text = crate::command::output(line, COMMAND.0, COMMAND.1)?.ok_or("it takes too long: it can ask nobody")?;
    let printed: Printed =
        serde_json::from_slice(&text).or(Err("it prints no JSON with AccessKeyId and SecretAccessKey"))?;
    let ends = printed.expiration.map(|text| OffsetDateTime::parse(&text, &Rfc3339)).transpose();
    let ends = ends.or(Err("its Expiration is no time as RFC 3339 has it"))?.map(SystemTime::from);
    let lasts = ends.map_or(LONGEST, |ends| LONGEST.min(ends.duration_since(now).unwrap_or_default() / 2));
    let keys = AwsCredential {
        key_id: printed.access_key_id,
        secret_key: printed.secret_access_key,
        token: printed.session_token,
    };
    Ok((keys, now + lasts))
}

impl CredentialProvider for Renewed {
    type Credential = AwsCredential;

    fn get_credential<'s, 'f>(&'s self) -> BoxFuture<'f, object_store::Result<Arc<AwsCredential>>>
    where
        's: 'f,
        Self: 'f,
    {
        let failed = |error: Error| object_store::Error::Generic { store: KEYS, source: error.into() };
        Box::pin(async move { self.keys().await.map_err(failed) })
    }
}

/// Marks errors of the client library's that are from here.
pub const KEYS: &str = "credentials";

impl fmt::Debug for Renewed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewed").field("file", &self.file).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_keys_are_due_before_they_expire() {
        let then = SystemTime::UNIX_EPOCH;
        let due = |more: &str| {
            run(&format!(r#"echo '{{"Version":1,"AccessKeyId":"a","SecretAccessKey":"hush"{more}}}'"#), then)
                .map(|(_, due)| due)
        };
        assert_eq!(due(""), Ok(then + LONGEST));
        assert_eq!(due(r#","Expiration":"1970-01-01T01:10:00+01:00""#), Ok(then + Duration::from_secs(300)));
        assert!(!due(r#","Expiration":"hush""#).unwrap_err().contains("hush"));
    }
}
