//! Classifies a failed request by its HTTP status and the service's error code. Object keys, bucket names and URLs
//! play no part, although error replies often quote them.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use nexus_kernel::util::text::printable;
use object_store::client::HttpError;

use super::operation::Operation;
use super::xml::Element;

/// The most characters of a service's own message that are kept.
const MAX_MESSAGE_CHARS: usize = 240;

/// Why a request failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// The service asks for fewer requests.
    Throttled,
    /// A server error, a timeout, a concurrent operation or a damaged reply.
    Transient,
    /// Nothing listens at the endpoint.
    ConnectionRefused,
    /// The endpoint's name does not resolve.
    UnknownHost,
    /// The server's certificate is not trusted.
    Certificate,
    /// The endpoint is not a valid URL, or has the wrong scheme.
    BadEndpoint,
    /// The object does not exist.
    NoObject,
    /// The multipart upload does not exist.
    NoUpload,
    /// The bucket does not exist.
    NoBucket,
    /// The Azure container does not exist.
    NoContainer,
    /// The bucket name is not valid.
    BadBucketName,
    /// The object exists, or has changed, contrary to the request's condition.
    ConditionFailed,
    /// The service does not implement conditional writes.
    NoConditions,
    /// The requested range starts beyond the end of the object.
    BadRange,
    /// A quota or spending cap is reached, or the service's disks are full.
    Quota,
    /// The credentials are valid but do not permit the request.
    Denied,
    /// The account, bucket or encryption key is disabled.
    Disabled,
    /// The machine has no identity of its own, and no other credentials were found.
    NoCredentials,
    /// The credentials are refused.
    BadCredentials,
    /// The access key is unknown.
    UnknownKey,
    /// The signature does not match.
    BadSignature,
    /// Temporary credentials have expired.
    Expired,
    /// The session token is not valid.
    BadToken,
    /// This machine's clock differs too much from the service's.
    ClockSkew,
    /// The bucket is in another region.
    WrongRegion,
    /// The object is in an archive tier.
    Archived,
    /// A lease, retention policy or legal hold protects the object.
    Locked,
    /// Any other refusal.
    Other,
}

/// Error codes of S3, Google's XML API, Azure, Ceph and MinIO. A code takes precedence over the status.
const CODES: &[(Cause, &[&str])] = &[
    (
        Cause::Throttled,
        &[
            "SlowDown",
            "SlowDownRead",
            "SlowDownWrite",
            "ServerBusy",
            "Throttling",
            "ThrottlingException",
            "RequestLimitExceeded",
            "RequestThrottled",
            "TooManyRequests",
            "TooManyRequestsException",
            "KMS.ThrottlingException",
        ],
    ),
    (
        Cause::Transient,
        &[
            "InternalError",
            "ServiceUnavailable",
            "RequestTimeout",
            "OperationTimedOut",
            "OperationAborted",
            "ConditionalRequestConflict",
            "ConcurrentModification",
            "PendingCopyOperation",
            "IncompleteBody",
            "ConnectionClosedByRequester",
            "BadDigest",
            "CrcMismatch",
            "Crc64Mismatch",
            "Md5Mismatch",
        ],
    ),
    (Cause::NoObject, &["NoSuchKey", "BlobNotFound", "PathNotFound"]),
    (Cause::NoUpload, &["NoSuchUpload"]),
    (Cause::NoBucket, &["NoSuchBucket"]),
    (Cause::NoContainer, &["ContainerNotFound", "ContainerBeingDeleted"]),
    (Cause::BadBucketName, &["InvalidBucketName"]),
    (
        Cause::ConditionFailed,
        &[
            "PreconditionFailed",
            "ConditionNotMet",
            "SourceConditionNotMet",
            "TargetConditionNotMet",
            "BlobAlreadyExists",
        ],
    ),
    (Cause::BadRange, &["InvalidRange"]),
    (
        Cause::Quota,
        &[
            "QuotaExceeded",
            "ServiceQuotaExceededException",
            "InsufficientStorage",
            "InsufficientCapacity",
            "XMinioStorageFull",
            "XMinioAdminBucketQuotaExceeded",
        ],
    ),
    (
        Cause::Denied,
        &[
            "AccessDenied",
            "AuthorizationPermissionMismatch",
            "InsufficientAccountPermissions",
            "InsufficientPermissions",
        ],
    ),
    (
        Cause::Disabled,
        &[
            "AccountProblem",
            "AllAccessDisabled",
            "NotSignedUp",
            "InvalidPayer",
            "UserSuspended",
            "UserProjectAccountProblem",
            "AccountIsDisabled",
            "ContainerDisabled",
            "KMS.DisabledException",
        ],
    ),
    (Cause::BadCredentials, &["AuthenticationFailed", "AuthenticationRequired", "InvalidAuthenticationInfo"]),
    (Cause::UnknownKey, &["InvalidAccessKeyId"]),
    (Cause::BadSignature, &["SignatureDoesNotMatch"]),
    (Cause::Expired, &["ExpiredToken", "TokenRefreshRequired"]),
    (Cause::BadToken, &["InvalidToken"]),
    (Cause::ClockSkew, &["RequestTimeTooSkewed"]),
    (
        Cause::WrongRegion,
        &[
            "PermanentRedirect",
            "AuthorizationHeaderMalformed",
            "IllegalLocationConstraintException",
            "InvalidRegion",
            "IncorrectEndpoint",
        ],
    ),
    (Cause::Archived, &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"]),
    (
        Cause::Locked,
        &[
            "LeaseIdMissing",
            "SnapshotsPresent",
            "BlobImmutableDueToPolicy",
            "BlobImmutableDueToLegalHold",
            "RetentionPolicyNotMet",
            "ObjectUnderActiveHold",
        ],
    ),
];

/// Backblaze B2 reports a spending cap as `AccessDenied`. Only the start of a message is compared, where no service
/// puts a key.
const CAP_MESSAGES: [&str; 3] =
    ["Cannot upload files, storage cap", "Cannot download file, download", "Transaction cap"];

impl Cause {
    /// Whether repeating the same request soon can succeed.
    pub(super) fn is_transient(self) -> bool {
        matches!(self, Cause::Throttled | Cause::Transient | Cause::ConnectionRefused | Cause::UnknownHost)
    }

    fn of(status: StatusCode, code: &str, message: &str) -> Cause {
        match CODES.iter().find(|(_, codes)| codes.contains(&code)).map(|(cause, _)| *cause) {
            Some(Cause::Denied) if CAP_MESSAGES.iter().any(|start| message.starts_with(start)) => Cause::Quota,
            Some(cause) => cause,
            None => match status.as_u16() {
                301 => Cause::WrongRegion,
                304 => Cause::ConditionFailed,
                401 => Cause::BadCredentials,
                403 if message.starts_with("Server failed to authenticate") => Cause::BadCredentials,
                404 if matches!(code, "" | "NotFound" | "ResourceNotFound" | "CannotVerifyCopySource") => {
                    Cause::NoObject
                }
                // An unexplained conflict is never taken to mean that the object is stored.
                409 if matches!(code, "" | "Conflict") => Cause::Transient,
                412 if !code.starts_with("Lease") => Cause::ConditionFailed,
                416 => Cause::BadRange,
                429 => Cause::Throttled,
                402 | 507 => Cause::Quota,
                501 | 505 => Cause::Other,
                // Amazon redirects with 307 until DNS knows a new bucket.
                307 | 408 | 499..=599 => Cause::Transient,
                // Amazon asks to retry an error that arrives with status 200.
                200..=299 if !code.starts_with("Invalid") && !code.starts_with("Entity") => Cause::Transient,
                _ => Cause::Other,
            },
        }
    }
}

/// A failed request. It is displayed as one short line without markup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    /// Why it failed.
    pub cause: Cause,
    /// The status of the reply; `None` if there was no complete reply.
    pub status: Option<StatusCode>,
    /// The service's error code; may be empty.
    pub code: String,
    /// The bucket's region, if the reply names it.
    pub region: Option<String>,
    /// How long the service asks to wait before a retry.
    pub retry_after: Duration,
    message: String,
}

impl Fault {
    /// A fault with the service's error code and message.
    pub(super) fn new(status: StatusCode, code: &str, message: &str) -> Fault {
        let (code, message) = (code.trim(), message.trim());
        Fault { status: Some(status), code: shorten(code), ..Fault::plain(Cause::of(status, code, message), message) }
    }

    /// A fault that the service has not described.
    pub(crate) fn plain(cause: Cause, message: &str) -> Fault {
        let (code, message) = (String::new(), shorten(message));
        Fault { cause, status: None, code, region: None, retry_after: Duration::ZERO, message }
    }

    /// The fault that an error reply describes in XML, in JSON or in its headers.
    pub(super) fn of_reply(status: StatusCode, headers: &HeaderMap, body: &str) -> Fault {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let root = Element::parse(body);
        let error = root.as_ref().and_then(|root| if root.name == "Error" { Some(root) } else { root.child("Error") });
        let (code, message) =
            error.map_or_else(|| json_error(body), |xml| (xml.text_of("Code"), xml.text_of("Message")));
        // A reply to HEAD has no body.
        let code = header("x-ms-error-code").or(header("x-minio-error-code")).unwrap_or(&code);
        let region = header("x-amz-bucket-region").map(str::to_owned).or_else(|| Some(error?.text_of("Region")));
        let seconds = header(RETRY_AFTER.as_str()).and_then(|value| value.trim().parse().ok());
        Fault {
            region: region.filter(|region| !region.is_empty()).map(|region| shorten(&region)),
            retry_after: Duration::from_secs(seconds.unwrap_or(0)),
            ..Fault::new(status, code, &message)
        }
    }

    /// The fault of a request that got no complete reply.
    pub(super) fn of_connection(operation: Operation, error: &HttpError) -> Fault {
        let chain = || std::iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
        let begins = |start: &str| chain().any(|error| error.to_string().starts_with(start));
        let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        let cause = match operation {
            Operation::Metadata => Cause::NoCredentials,
            _ if chain().filter_map(|error| error.downcast_ref()).any(is_refused) => Cause::ConnectionRefused,
            _ if begins("dns error") => Cause::UnknownHost,
            _ if begins("invalid peer certificate") => Cause::Certificate,
            _ if begins("builder error") || begins("received corrupt message") => Cause::BadEndpoint,
            _ => Cause::Transient,
        };
        let innermost = chain().last().map(ToString::to_string).unwrap_or_default();
        // The TLS library appends its error as a Rust structure.
        let innermost =
            innermost.split(['{', '(']).next().filter(|_| cause == Cause::Certificate).unwrap_or(&innermost);
        Fault::plain(cause, innermost)
    }

    /// The fault behind an error of the client library, if there is one.
    pub(crate) fn behind<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Fault> {
        std::iter::successors(Some(error), |error| (*error).source()).find_map(|error| error.downcast_ref())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.status.map(|status| format!("HTTP {}", status.as_u16())).unwrap_or_default();
        let head = format!("{status} {}", self.code);
        let separator = if head.trim().is_empty() || self.message.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", head.trim(), self.message)
    }
}

impl Error for Fault {}

/// The code and message of an OAuth error, or of an error of Google's JSON API.
fn json_error(body: &str) -> (String, String) {
    let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    let first = |pointers: &[&str]| pointers.iter().find_map(|at| json.pointer(at)?.as_str()).unwrap_or("").to_owned();
    (first(&["/error", "/code", "/error/code"]), first(&["/error_description", "/message", "/error/message"]))
}

/// The first line of a service's text, limited in length and safe to print.
fn shorten(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    match line.char_indices().nth(MAX_MESSAGE_CHARS) {
        Some((end, _)) => format!("{}…", printable(line.get(..end).unwrap_or_default())),
        None => printable(line).to_string(),
    }
}
