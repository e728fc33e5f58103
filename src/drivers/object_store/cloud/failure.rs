//! Translates cloud errors into kernel errors with one actionable sentence.

use std::error::Error as StdError;
use std::io;

use http::StatusCode;
use nexus_kernel::error::Error;
use nexus_kernel::ports::object_store::ARCHIVED;
use nexus_kernel::util::text::printable;

use super::transport::{Cause, Fault};

/// The most characters of the client library's own message that are passed on.
const MAX_CHARS: usize = 240;

/// The explanation of an error that [`is_denied`].
pub(super) const DENIED: &str =
    "access is denied: the key must be allowed to list, read, write and delete below the prefix";
/// The way out for a service without conditional writes, and its risk.
pub(super) const NO_FENCING_ADVICE: &str = "To use it anyway, give --no-fencing, and never mount or restore the volume on two \
    machines at once: without fencing, they could overwrite each other's data";
const NO_FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS names an unusable file: it must be the JSON file of \
                       a service account's key";

/// How the client library's own errors begin, and what to do about them. Paths and keys only come later in the text.
const LIBRARY_ERRORS: [(&str, &str); 7] = [
    ("Unable to canonicalize", "no such directory: mount its disk, or create it"),
    (
        "Unable to rename file: Operation not permitted",
        "the directory's file system has no hard links, which atomic writes need: use another file system",
    ),
    ("Account must be specified", "the storage account is unknown: set AZURE_STORAGE_ACCOUNT_NAME"),
    ("Invalid Access Key", "AZURE_STORAGE_ACCOUNT_KEY is not a valid key: it must be base64, as the portal shows it"),
    ("Unable to open service account", NO_FILE),
    ("Unable to decode service account", NO_FILE),
    ("No RSA key found", NO_FILE),
];

/// The error for missing credentials. It lists the sources in order, for the provider that `what` names.
pub(super) fn no_credentials(what: &str) -> String {
    let places = match what.split_once("://").map_or("", |(scheme, _)| scheme) {
        "gs" => {
            "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT (files) in its environment, \
             ~/.config/gcloud/application_default_credentials.json, the machine's own identity"
        }
        "az" => {
            "AZURE_STORAGE_ACCOUNT_NAME with AZURE_STORAGE_ACCOUNT_KEY, or AZURE_CLIENT_ID and so on, in its environment, \
             the machine's own identity"
        }
        _ => {
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in its environment, the profile AWS_PROFILE (or default) in \
             ~/.aws/credentials (or AWS_SHARED_CREDENTIALS_FILE) and ~/.aws/config, the machine's own identity"
        }
    };
    format!(
        "no credentials were found. The process that uses the store (for a mounted volume, its daemon, as it was started) looks at: \
         {places}. The commands that name a store, such as `store add` and `zone store`, take --credentials-file instead"
    )
}

/// The kernel's error for one of the client library's. `what` names the store.
pub(super) fn explain(what: &str, error: &object_store::Error) -> Error {
    let unavailable = |why: &str| Error::Unavailable(format!("{what}: {why}"));
    if let object_store::Error::Generic { store: super::credentials::refresh::KEYS, source } = error {
        return unavailable(&source.to_string());
    }
    if let Some(advice) = causes(error).find_map(local_advice) {
        return unavailable(advice);
    }
    match error {
        object_store::Error::AlreadyExists { .. } => Error::Exists,
        object_store::Error::Precondition { .. } => Error::Conflict,
        object_store::Error::NotFound { .. } => Error::NotFound,
        object_store::Error::PermissionDenied { .. } => unavailable(DENIED),
        _ => explain_http(what, error),
    }
}

/// The kernel's error for a failed request, also one that was sent without the client library.
pub(super) fn explain_http(what: &str, error: &(dyn StdError + 'static)) -> Error {
    let Some(fault) = Fault::behind(error) else {
        let text = causes(error).next().unwrap_or(error).to_string();
        let text: String = text.chars().take(MAX_CHARS).collect();
        return Error::Unavailable(format!("{what} is not responding correctly: {}", printable(&text)));
    };
    let advice = match fault.cause {
        // The object has become shorter since its size was read.
        Cause::BadRange => return Error::Conflict,
        Cause::Transient => {
            let text = format!("{what} is not responding correctly ({fault}): check the service and the network");
            return Error::Unavailable(text);
        }
        Cause::Throttled => "the service is throttling requests: try again later, or lower the store's request limit",
        Cause::ConnectionRefused => {
            "the connection was refused: check that the service is running and that --endpoint is correct"
        }
        Cause::UnknownHost => "cannot resolve the host: check --endpoint and this machine's network",
        Cause::Certificate => &format!(
            "its TLS certificate is not trusted ({fault}): check --endpoint, or name the file with your certificate \
             authority in AWS_CA_BUNDLE (S3) or SSL_CERT_FILE"
        ),
        Cause::BadEndpoint => "invalid endpoint: check --endpoint, including whether it needs http:// or https://",
        Cause::NoBucket => "there is no such bucket: check its name, or create it",
        Cause::NoContainer => "there is no such container: check its name, or create it",
        Cause::BadBucketName => "invalid bucket name",
        Cause::NoObject => &format!("the bucket is not found ({fault}): check its name, and --endpoint"),
        Cause::NoUpload => "the service no longer knows an upload that was in progress: try again",
        Cause::NoConditions => &format!("the service does not support conditional writes. {NO_FENCING_ADVICE}"),
        Cause::Quota => &format!("the storage quota is used up ({fault}): free some space or raise the quota"),
        Cause::Denied => DENIED,
        Cause::Disabled => &format!("the account, bucket or key is disabled ({fault}): check it with the provider"),
        Cause::NoCredentials => &no_credentials(what),
        Cause::BadCredentials => "the credentials are refused: check them, and this machine's clock",
        Cause::UnknownKey => "the access key is unknown: check AWS_ACCESS_KEY_ID or the profile",
        Cause::BadSignature => "the secret key does not match the access key: check it",
        Cause::Expired => "the credentials have expired: renew them",
        Cause::BadToken => "the session token is not valid: renew it",
        Cause::ClockSkew => "this machine's clock is wrong: set it",
        Cause::WrongRegion => &format!(
            "the bucket is in another region: name it with --region{}",
            fault.region.as_ref().map(|region| format!(" {region}")).unwrap_or_default()
        ),
        Cause::Archived => ARCHIVED,
        Cause::Locked => &format!("the object is locked ({fault}): release its lease, hold or retention policy"),
        Cause::ConditionFailed | Cause::Other => &format!(
            "the service refuses the request ({fault}): check --endpoint and the bucket's settings; `nexus-fuse store \
             test` shows which requests work"
        ),
    };
    Error::Unavailable(format!("{what}: {advice}"))
}

/// Whether the service has said that these credentials may not do this. That is the one final refusal: every other
/// error (quota, expired or wrong keys, throttling, an unexplained 403) may pass.
pub(super) fn is_denied(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::PermissionDenied { .. })
        || Fault::behind(error).is_some_and(|fault| matches!(fault.cause, Cause::Denied))
}

/// Whether an upload was refused for lack of space.
pub(super) fn is_full(error: &object_store::Error) -> bool {
    let is_full_disk =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    Fault::behind(error).is_some_and(|fault| fault.cause == Cause::Quota)
        || causes(error).filter_map(|error| error.downcast_ref()).any(is_full_disk)
}

/// Whether a service may have refused a request for its form, and not for what it asks.
pub(super) fn is_unsupported_request(error: &object_store::Error) -> bool {
    // A bucket's policy can demand signed bodies, hence 403.
    let statuses = [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN, StatusCode::NOT_IMPLEMENTED];
    Fault::behind(error).is_some_and(|fault| {
        matches!(fault.cause, Cause::Other | Cause::Denied | Cause::BadSignature | Cause::NoConditions)
            && fault.status.is_some_and(|status| statuses.contains(&status))
    })
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(error.source(), |error| (*error).source())
}

/// What to do about an error that arose on this machine.
fn local_advice(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::StorageFull) => Some("its disk is full: free some space"),
        Some(io::ErrorKind::ReadOnlyFilesystem) => Some("its disk is mounted read-only: remount it read-write"),
        _ => {
            let text = error.to_string();
            LIBRARY_ERRORS.iter().find(|(start, _)| text.starts_with(start)).map(|(_, advice)| *advice)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_does_not_change_what_an_error_means() {
        for path in ["No space left on device", "Unable to canonicalize", "NoSuchBucket", "169.254.169.254"] {
            let source = io::Error::from(io::ErrorKind::NotFound).into();
            assert_eq!(
                explain("file:///a", &object_store::Error::NotFound { path: path.into(), source }),
                Error::NotFound
            );
        }
        let full =
            object_store::Error::Generic { store: "a directory", source: io::Error::from_raw_os_error(28).into() };
        assert_eq!(explain("file:///a", &full).to_string(), "file:///a: its disk is full: free some space");
    }

    #[test]
    fn the_missing_credentials_error_lists_the_sources() {
        for (what, says) in [
            ("s3://b", "AWS_SHARED_CREDENTIALS_FILE"),
            ("gs://b", "GOOGLE_APPLICATION_CREDENTIALS"),
            ("az://b", "AZURE_STORAGE_ACCOUNT_KEY"),
        ] {
            let error =
                object_store::Error::Generic { store: "S3", source: Fault::plain(Cause::NoCredentials, "").into() };
            let Error::Unavailable(text) = explain(what, &error) else { panic!("{error:?}") };
            assert!(text.contains(says) && text.contains("its daemon"), "{text}");
        }
    }

    /// The messages are those of the client library.
    #[test]
    fn invalid_settings_are_explained() {
        for (words, says) in [
            ("Unable to open service account file from /x: No such file", "GOOGLE_APPLICATION_CREDENTIALS"),
            ("Unable to decode service account file: expected value", "GOOGLE_APPLICATION_CREDENTIALS"),
            ("Account must be specified", "set AZURE_STORAGE_ACCOUNT_NAME"),
            ("Invalid Access Key: Invalid padding", "AZURE_STORAGE_ACCOUNT_KEY is not a valid key"),
        ] {
            let error = object_store::Error::Generic { store: "a cloud", source: words.into() };
            assert!(matches!(explain("az://b", &error), Error::Unavailable(text) if text.contains(says)), "{words}");
        }
    }

    #[test]
    fn unknown_errors_are_shortened() {
        let error = object_store::Error::Generic { store: "S3", source: "x ".repeat(1000).into() };
        let Error::Unavailable(text) = explain("s3://b", &error) else { panic!("{error:?}") };
        assert!(text.starts_with("s3://b is not responding correctly: ") && text.chars().count() < 300, "{text}");
    }
}
