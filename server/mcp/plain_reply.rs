//! Sends the answer to a request as plain JSON where an event stream is not needed. The protocol allows both, and the
//! official Python client rejects events of more than 1 MiB.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use serde::Deserialize;
use serde::de::IgnoredAny;

type Response = http::Response<BoxBody<Bytes, Infallible>>;

/// What tells the server's own requests and notifications from a response.
#[derive(Deserialize)]
struct Message {
    method: Option<IgnoredAny>,
}

/// Turns an event stream into JSON if its first message is the response. Each frame of the stream must be one event.
pub(crate) async fn prefer_json(response: Response) -> Response {
    if response.headers().get(CONTENT_TYPE).is_none_or(|kind| kind != "text/event-stream") {
        return response;
    }
    let (mut head, mut body) = response.into_parts();
    while let Some(Ok(frame)) = body.frame().await {
        let Some(data) = frame.data_ref().and_then(data_of) else { continue };
        if serde_json::from_slice::<Message>(&data).is_ok_and(|message| message.method.is_none()) {
            head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            return Response::from_parts(head, Full::new(data).boxed());
        }
        let frames = stream::iter([Ok(frame)]).chain(BodyStream::new(body));
        return Response::from_parts(head, BodyExt::boxed(StreamBody::new(frames)));
    }
    Response::from_parts(head, Full::default().boxed())
}

/// The message of an event. Keep-alives and the event that opens a stream have none.
fn data_of(event: &Bytes) -> Option<Bytes> {
    let data = event.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"data:"))?.trim_ascii();
    (!data.is_empty()).then(|| event.slice_ref(data))
}
