//! Carries an answer of the services that is too long for one line, as parts with pieces of its JSON.

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_remote::lines::MAX_REPLY_BYTES;
use nexus_services::api::Response;

use super::{Parts, Reply};

/// The most JSON in one part. Quoting it can double its length.
const PART_BYTES: usize = 4 << 20;
/// The limit of a whole answer.
const MAX_ANSWER_BYTES: usize = 256 << 20;
/// Enough for what surrounds an answer in its line.
const ENVELOPE_BYTES: u64 = 1024;

/// Returns the reply for an answer. A long answer goes to `parts`, and its reply is [`Reply::Done`].
pub fn services_reply(answer: Response, parts: &mut Parts<'_>) -> CodedResult<Reply> {
    let json = serde_json::to_string(&answer).or_code(ErrorCode::Protocol)?;
    if json.len() as u64 + ENVELOPE_BYTES < MAX_REPLY_BYTES {
        return Ok(Reply::Services { answer });
    }
    drop(answer);
    let mut rest = json.as_str();
    while !rest.is_empty() {
        let piece = (0..4).find_map(|less| rest.split_at_checked(PART_BYTES - less)).unwrap_or((rest, ""));
        parts(Reply::Text { text: piece.0.to_owned() })?;
        rest = piece.1;
    }
    Ok(Reply::Done)
}

/// Puts a long answer together again.
#[derive(Default)]
pub(super) struct Pieces(String);

impl Pieces {
    pub(crate) fn add(&mut self, part: Reply) -> CodedResult<()> {
        match part {
            Reply::Text { text } if self.0.len() + text.len() <= MAX_ANSWER_BYTES => self.0.push_str(&text),
            Reply::Text { .. } => {
                return Err(error!(LimitExceeded, "the reply is longer than {} MiB", MAX_ANSWER_BYTES >> 20));
            }
            _ => return Err(error!(Protocol, "the daemon has streamed a result unasked")),
        }
        Ok(())
    }

    /// Returns what `reply` stands for.
    pub(crate) fn finish(self, reply: Reply) -> serde_json::Result<Reply> {
        if self.0.is_empty() {
            Ok(reply)
        } else {
            serde_json::from_slice(self.0.as_bytes()).map(|answer| Reply::Services { answer })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_answer_arrives_whole_in_parts_that_fit_a_line() {
        let (answer, mut pieces) = (Response::Names(vec!["\"\u{20ac}\u{20ac}".repeat(5 << 19)]), Pieces::default());
        let reply = services_reply(answer.clone(), &mut |part| {
            assert!(serde_json::to_vec(&part).unwrap().len() as u64 + ENVELOPE_BYTES < MAX_REPLY_BYTES);
            pieces.add(part)
        });
        assert_eq!(reply, Ok(Reply::Done));
        assert!(pieces.finish(Reply::Done).unwrap() == Reply::Services { answer });
    }
}
