//! Decides whether a reply is a success. A 2xx status is not enough: a service that has begun its reply reports a
//! later failure in the body, or just closes the connection.

use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE, TRANSFER_ENCODING};
use http::response::Parts;
use http::{HeaderMap, StatusCode};
use object_store::client::{HttpRequest, HttpResponse};

use super::fault::{Cause, Fault};
use super::listing;
use super::listing_filter::ListingFilter;
use super::operation::{Operation, is_conditional};
use super::xml::Element;

/// The state of the copy that created an Azure blob. It is attached to the reply to a read, as an extension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyStatus {
    /// The blob is still incomplete.
    Pending,
    /// The copy has failed or was aborted.
    Failed,
}

impl CopyStatus {
    fn of(headers: &HeaderMap) -> Option<CopyStatus> {
        match headers.get("x-ms-copy-status")?.as_bytes() {
            b"success" => None,
            b"pending" => Some(CopyStatus::Pending),
            _ => Some(CopyStatus::Failed),
        }
    }
}

/// The reply as the client library should see it, or the fault that it stands for.
pub(super) async fn check(
    operation: Operation,
    request: &HttpRequest,
    reply: HttpResponse,
) -> Result<HttpResponse, Fault> {
    let (mut head, body) = reply.into_parts();
    if operation == Operation::Read && head.status.is_success() {
        if let Some(status) = CopyStatus::of(&head.headers) {
            head.extensions.insert(status);
        }
        accept_whole_as_range(request, &mut head);
        return Ok(HttpResponse::from_parts(head, body));
    }
    let interrupted = |error| Fault::of_connection(operation, &error);
    let bytes = body.bytes().await.map_err(interrupted)?;
    let text = String::from_utf8_lossy(&bytes);
    // The reply to a batch is multipart; an XML error in it concerns one blob only.
    let is_batch = operation == Operation::DeleteBatch && head.status.is_success();
    let root = Element::parse(&text).filter(|_| !is_batch);
    let body = match head.status.is_success() && root.as_ref().is_none_or(|root| root.name != "Error") {
        true => check_result(operation, request, &head, &text, root.as_ref())?,
        false => {
            head.status = expected_status(operation, request, Fault::of_reply(head.status, &head.headers, &text))?;
            String::new()
        }
    };
    head.headers.remove(TRANSFER_ENCODING);
    head.headers.insert(CONTENT_LENGTH, body.len().into());
    let reply = HttpResponse::from_parts(head, body.into());
    match operation {
        Operation::List => request
            .extensions()
            .get::<ListingFilter>()
            .cloned()
            .unwrap_or_default()
            .apply(reply)
            .await
            .map_err(interrupted),
        _ => Ok(reply),
    }
}

/// The status to pass on if the fault is an ordinary answer to this request; otherwise the fault.
fn expected_status(operation: Operation, request: &HttpRequest, fault: Fault) -> Result<StatusCode, Fault> {
    use Operation::{AbortUpload, Copy, CopyBlob, Delete, Metadata, Read, Token, Write};
    let status = fault.status.unwrap_or_default();
    let is_unimplemented = status == StatusCode::NOT_IMPLEMENTED || fault.code == "NotImplemented";
    let cause = match (operation, fault.cause) {
        (_, cause) if cause.is_transient() => cause,
        (Metadata, _) => Cause::NoCredentials,
        (Token, _) => Cause::BadCredentials,
        (AbortUpload, Cause::NoUpload | Cause::NoObject) => return Ok(StatusCode::NO_CONTENT),
        (Read | Delete | Copy | CopyBlob, Cause::NoObject) => return Ok(StatusCode::NOT_FOUND),
        (Write, Cause::NoObject) if request.headers().contains_key("if-match") => return Ok(StatusCode::NOT_FOUND),
        (_, Cause::ConditionFailed) if is_conditional(request) => {
            return Ok(if status.is_success() { StatusCode::PRECONDITION_FAILED } else { status });
        }
        // A reply to HEAD has no code. Nothing is discarded because of a failed read.
        (Read, Cause::Other) if status == StatusCode::FORBIDDEN && fault.code.is_empty() => Cause::Denied,
        (Write, Cause::Other) if is_unimplemented && is_conditional(request) => Cause::NoConditions,
        (_, cause) => cause,
    };
    let mut fault = fault;
    fault.cause = cause;
    Err(fault)
}

/// The body to pass on, if it holds the complete result of the operation.
fn check_result(
    operation: Operation,
    request: &HttpRequest,
    head: &Parts,
    text: &str,
    root: Option<&Element<'_>>,
) -> Result<String, Fault> {
    let result = |names: &[&str]| root.filter(|root| names.contains(&root.name.as_str())).ok_or_else(incomplete);
    let require = |names: &[&str], field: &str| match result(names)?.text_of(field).trim() {
        "" => Err(incomplete()),
        _ => Ok(hide_error_words(text)),
    };
    match operation {
        Operation::Copy => require(&["CopyObjectResult", "CopyPartResult"], "ETag"),
        Operation::CompleteUpload => require(&["CompleteMultipartUploadResult"], "ETag"),
        Operation::CreateUpload => require(&["InitiateMultipartUploadResult"], "UploadId"),
        Operation::ListUploads => result(&["ListMultipartUploadsResult"]).map(|_| text.to_owned()),
        Operation::List => {
            listing::normalize(request, root.ok_or_else(incomplete)?).map_err(|why| Fault::plain(Cause::Transient, why))
        }
        Operation::DeleteObjects => {
            let errors = result(&["DeleteResult"])?.children.iter().filter(|entry| entry.name == "Error");
            all_deleted(
                errors.map(|error| Fault::new(head.status, &error.text_of("Code"), &error.text_of("Message"))),
            )?;
            // The client library only looks for errors, but cannot parse a result without entries.
            Ok("<DeleteResult><Deleted><Key>all</Key></Deleted></DeleteResult>".to_owned())
        }
        Operation::DeleteBatch => check_batch(request, text).map(|()| text.to_owned()),
        Operation::CopyBlob if CopyStatus::of(&head.headers) == Some(CopyStatus::Failed) => {
            Err(Fault::plain(Cause::Transient, "the service reports that the copy failed"))
        }
        Operation::UploadPart if !head.headers.contains_key("etag") => Err(incomplete()),
        // These have no result, so a body is an error that was cut off, or a proxy's page.
        Operation::Write | Operation::Delete if text.contains("<Error") || text.contains("<html") => Err(incomplete()),
        _ => Ok(text.to_owned()),
    }
}

fn incomplete() -> Fault {
    Fault::plain(Cause::Transient, "the reply is incomplete, or does not come from a storage service")
}

/// The client library treats a reply as failed if these words occur anywhere in it, even in a key. Character
/// references hide them without changing the document.
fn hide_error_words(xml: &str) -> String {
    xml.replace("InternalError", "&#73;nternalError").replace("SlowDown", "&#83;lowDown")
}

/// Fails unless all per-key errors only say that the key is gone. A transient error is preferred, so that the request
/// is repeated until every key that can be deleted is.
fn all_deleted(faults: impl Iterator<Item = Fault>) -> Result<(), Fault> {
    let failures = faults.filter(|fault| fault.cause != Cause::NoObject);
    failures.min_by_key(|fault| !fault.cause.is_transient()).map_or(Ok(()), Err)
}

/// Checks the multipart reply to an Azure batch, which holds one HTTP reply per blob.
fn check_batch(request: &HttpRequest, text: &str) -> Result<(), Fault> {
    let mut replies: Vec<(StatusCode, &str)> = Vec::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("HTTP/1.1 ") {
            replies.push((rest.get(..3).and_then(|status| status.parse().ok()).ok_or_else(incomplete)?, ""));
        } else if let (Some((name, value)), Some((_, code))) = (line.split_once(':'), replies.last_mut())
            && name.eq_ignore_ascii_case("x-ms-error-code")
        {
            *code = value;
        }
    }
    let failures = replies.iter().filter(|(status, _)| !status.is_success());
    all_deleted(failures.map(|(status, code)| Fault::new(*status, code, "")))?;
    let sent = request.body().as_bytes().map(|body| String::from_utf8_lossy(body)).unwrap_or_default();
    let expected = sent.lines().filter(|line| line.starts_with("DELETE ")).count();
    if replies.len() == expected && text.trim_end().ends_with("--") { Ok(()) } else { Err(incomplete()) }
}

/// HTTP allows status 200 for a range that covers the whole object, but the client library insists on 206.
fn accept_whole_as_range(request: &HttpRequest, head: &mut Parts) {
    let content_range = || {
        let last: u64 = request.headers().get(RANGE)?.to_str().ok()?.strip_prefix("bytes=0-")?.parse().ok()?;
        let size: u64 = head.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        let end = size.checked_sub(1).filter(|end| *end <= last)?;
        format!("bytes 0-{end}/{size}").parse().ok()
    };
    if head.status == StatusCode::OK
        && let Some(range) = content_range()
    {
        head.headers.insert(CONTENT_RANGE, range);
        head.status = StatusCode::PARTIAL_CONTENT;
    }
}
