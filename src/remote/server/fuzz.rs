//! The entry point for fuzzers: everything behind the socket, from decoding a request to running it.

use std::future::poll_fn;
use std::sync::Arc;

use pb::client_message::Body;
use prost::Message;

use super::{Login, Server, service};
use crate::wire::{Operation, pb};

/// Runs a session whose client sends the length-delimited messages in `input`. Returns the number of replies.
pub fn run_session(server: &Server, login: Arc<dyn Login>, mut input: &[u8]) -> usize {
    let mut messages = std::iter::from_fn(|| pb::ClientMessage::decode_length_delimited(&mut input).ok()).peekable();
    let hello = match messages.next_if(|message| matches!(message.body, Some(Body::Hello(_)))) {
        Some(pb::ClientMessage { body: Some(Body::Hello(hello)) }) => hello,
        _ => pb::Hello::default(),
    };
    let Ok((session, connection)) = service::start(&server.shared, login, "fuzzer", &hello) else { return 0 };
    let mut replies = 0;
    server.handle.block_on(async {
        for (mut message, sequence) in messages.zip(1..) {
            // One request at a time, and none that waits for ever.
            let Some(Body::Request(request)) = &mut message.body else { continue };
            request.ticket = Some(pb::Ticket { slot: 0, sequence });
            if let Some(Operation::Lock(lock)) = &mut request.operation {
                lock.wait = false;
            }
            if service::handle(&server.shared, &session, message).await.is_err() {
                return;
            }
            while let Some(Ok(message)) = poll_fn(|cx| session.outbox.lock().poll(connection, cx)).await {
                if message.reply.is_some() {
                    replies += 1;
                    break;
                }
            }
        }
    });
    server.shared.end(&session, tonic::Status::aborted("the input has ended"));
    replies
}
