//! Identifies the API call that a request makes, from its method, header names and query parameter names. The path
//! is never examined, so an object key cannot change the result.

use http::Method;
use http::header::CONTENT_TYPE;
use object_store::client::HttpRequest;

/// The calls whose replies need different checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    /// GET or HEAD of an object.
    Read,
    /// PUT of an object.
    Write,
    /// DELETE of an object.
    Delete,
    /// ListObjectsV2, or Azure's List Blobs.
    List,
    /// ListMultipartUploads.
    ListUploads,
    /// CopyObject or UploadPartCopy, at S3 or Google.
    Copy,
    /// Azure's Copy Blob.
    CopyBlob,
    /// CreateMultipartUpload.
    CreateUpload,
    /// UploadPart.
    UploadPart,
    /// CompleteMultipartUpload.
    CompleteUpload,
    /// AbortMultipartUpload.
    AbortUpload,
    /// DeleteObjects.
    DeleteObjects,
    /// Azure's Blob Batch, used for deleting.
    DeleteBatch,
    /// A request for an access token.
    Token,
    /// A request to the instance metadata service for the machine's own identity.
    Metadata,
}

/// Headers that only instance metadata services take.
const METADATA_HEADERS: [&str; 4] =
    ["metadata", "metadata-flavor", "x-aws-ec2-metadata-token", "x-aws-ec2-metadata-token-ttl-seconds"];

impl Operation {
    /// The call that `request` makes.
    pub(super) fn of(request: &HttpRequest) -> Operation {
        let has_header = |name: &str| request.headers().contains_key(name);
        let has = |name| parameter(request, name).is_some();
        let is_form =
            || request.headers().get(CONTENT_TYPE).is_some_and(|is| is == "application/x-www-form-urlencoded");
        if METADATA_HEADERS.into_iter().any(has_header) {
            return Operation::Metadata;
        }
        match *request.method() {
            Method::PUT if has_header("x-amz-copy-source") || has_header("x-goog-copy-source") => Operation::Copy,
            Method::PUT if has_header("x-ms-copy-source") => Operation::CopyBlob,
            Method::PUT if has("uploadId") => Operation::UploadPart,
            Method::PUT => Operation::Write,
            Method::POST if has("uploads") => Operation::CreateUpload,
            Method::POST if has("uploadId") => Operation::CompleteUpload,
            Method::POST if has("delete") => Operation::DeleteObjects,
            Method::POST if parameter(request, "comp") == Some("batch") => Operation::DeleteBatch,
            Method::POST if is_form() || has("Action") => Operation::Token,
            Method::POST => Operation::Write,
            Method::DELETE if has("uploadId") => Operation::AbortUpload,
            Method::DELETE => Operation::Delete,
            _ if has("uploads") => Operation::ListUploads,
            _ if has("list-type") || parameter(request, "comp") == Some("list") => Operation::List,
            _ => Operation::Read,
        }
    }
}

/// The value of a query parameter, still percent-encoded.
pub(super) fn parameter<'a>(request: &'a HttpRequest, name: &str) -> Option<&'a str> {
    let mut pairs = request.uri().query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Whether the request applies only if the object is absent, or unchanged.
pub(super) fn is_conditional(request: &HttpRequest) -> bool {
    request.headers().keys().any(|name| name.as_str().starts_with("if-") || name.as_str().contains("-if-"))
}
