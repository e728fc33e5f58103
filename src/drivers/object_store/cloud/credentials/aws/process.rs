//! Runs a profile's `credential_process`. aws-config's own provider has no time limit, and puts what the command
//! printed into its errors.

use std::time::{Duration, SystemTime};

use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::date;
use serde::Deserialize;

use super::super::refresh::{Keys, Validity};
use super::fetch::checked;

/// How long the command may run.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// How much of its output is read.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Output {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

/// The keys that `command` prints.
pub(super) fn keys(command: &str) -> CodedResult<Keys> {
    run(command).context("the profile's credential_process gives no keys")
}

fn run(command: &str) -> CodedResult<Keys> {
    let output = crate::command::output(command, TIME_LIMIT, MAX_OUTPUT_BYTES).or_code(ErrorCode::CommandFailed)?;
    let output = output.ok_or_else(|| error!(TimedOut, "it timed out; it cannot prompt for input"))?;
    let output: Output = serde_json::from_slice(&output)
        .map_err(|_| error!(InvalidInput, "expected JSON with AccessKeyId and SecretAccessKey"))?;
    let validity = match output.expiration {
        Some(text) => {
            let end =
                date::parse(&text).ok_or_else(|| error!(InvalidInput, "its Expiration is not an RFC 3339 time"))?;
            Validity::Until(SystemTime::UNIX_EPOCH + Duration::new(end.sec.try_into().unwrap_or(0), end.nsec))
        }
        None => Validity::Unlimited,
    };
    checked("its output", &output.access_key_id, &output.secret_access_key, output.session_token.as_deref(), validity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expiry_is_read_and_errors_repeat_no_output() {
        let validity = |more: &str| {
            let command = format!(r#"echo '{{"Version":1,"AccessKeyId":"a","SecretAccessKey":"hush"{more}}}'"#);
            keys(&command).map(|keys| keys.validity)
        };
        assert_eq!(validity(""), Ok(Validity::Unlimited));
        let end = SystemTime::UNIX_EPOCH + Duration::from_secs(600);
        assert_eq!(validity(r#","Expiration":"1970-01-01T01:10:00+01:00""#), Ok(Validity::Until(end)));
        for bad in [r#","Expiration":"hush""#, "hush", r#","SessionToken":"hu\nsh hush""#] {
            assert!(!validity(bad).unwrap_err().to_string().contains("hush"), "{bad}");
        }
    }
}
