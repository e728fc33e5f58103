//! Builds the replies to DNS queries.

use std::net::IpAddr;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE, header_buffer};

use crate::stand_in::Family;

const TTL_SECONDS: u32 = 60;

pub(crate) enum Answer {
    Address(IpAddr),
    /// The name exists, but has no record of this type.
    Empty,
    NoSuchName,
}

/// Returns the reply to `query`, or `None` if it is not a query. `look_up` gets the name in lower case without a
/// trailing dot, and the family if the query is for an address.
pub(crate) fn reply(query: &[u8], look_up: impl FnOnce(&str, Option<Family>) -> Answer) -> Option<Vec<u8>> {
    if query.len() < 12 || header_buffer::has_flags(query, PacketFlag::RESPONSE).ok()? {
        return None;
    }
    let mut reply = Packet::new_reply(header_buffer::id(query).ok()?);
    // Without these flags, resolvers take an empty answer for a referral and try again.
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    let packet = Packet::parse(query).ok().filter(|packet| packet.opcode() == OPCODE::StandardQuery);
    let Some([question]) = packet.as_ref().map(|packet| packet.questions.as_slice()) else {
        *reply.rcode_mut() = RCODE::FormatError;
        return reply.build_bytes_vec().ok();
    };
    let family = match question.qtype {
        QTYPE::TYPE(TYPE::A) => Some(Family::V4),
        QTYPE::TYPE(TYPE::AAAA) => Some(Family::V6),
        _ => None,
    };
    match look_up(&text_of(&question.qname), family) {
        Answer::Address(address) => {
            let data = match address {
                IpAddr::V4(address) => RData::A(address.into()),
                IpAddr::V6(address) => RData::AAAA(address.into()),
            };
            reply.answers.push(ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data));
        }
        Answer::Empty => {}
        Answer::NoSuchName => *reply.rcode_mut() = RCODE::NameError,
    }
    reply.questions.push(question.clone());
    // Compression keeps the reply for the longest name within 512 bytes.
    reply.build_bytes_vec_compressed().ok()
}

/// A label can hold any byte. Those that no host name has become `?`, which no rule matches.
fn text_of(name: &Name) -> String {
    let printable = |byte: &u8| match byte {
        b'-' | b'_' => char::from(*byte),
        _ if byte.is_ascii_alphanumeric() => char::from(byte.to_ascii_lowercase()),
        _ => '?',
    };
    let labels: Vec<String> = name.as_bytes().map(|label| label.iter().map(printable).collect()).collect();
    if labels.is_empty() { ".".to_owned() } else { labels.join(".") }
}

#[cfg(test)]
mod tests {
    use simple_dns::Question;

    use super::*;

    fn query(name: &str, kind: TYPE) -> Vec<u8> {
        let mut packet = Packet::new_query(7);
        packet.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
        packet.build_bytes_vec().unwrap()
    }

    fn ask(name: &str, kind: TYPE) -> Vec<u8> {
        let look_up = |name: &str, family| match family {
            _ if name != "a.test" => Answer::NoSuchName,
            Some(Family::V4) => Answer::Address([198, 18, 0, 2].into()),
            _ => Answer::Empty,
        };
        reply(&query(name, kind), look_up).unwrap()
    }

    #[test]
    fn an_address_is_returned_with_the_question_as_asked() {
        let bytes = ask("A.tEst", TYPE::A);
        let packet = Packet::parse(&bytes).unwrap();
        assert_eq!(packet.id(), 7);
        assert_eq!(packet.questions[0].qname.to_string(), "A.tEst");
        assert_eq!(packet.answers[0].rdata, RData::A(std::net::Ipv4Addr::new(198, 18, 0, 2).into()));
    }

    #[test]
    fn other_types_are_empty_and_other_names_do_not_exist() {
        for (bytes, code) in [(ask("a.test", TYPE::TXT), RCODE::NoError), (ask("b.test", TYPE::A), RCODE::NameError)] {
            let packet = Packet::parse(&bytes).unwrap();
            assert_eq!(packet.rcode(), code);
            assert!(packet.answers.is_empty());
        }
    }

    #[test]
    fn dots_and_control_bytes_in_a_label_are_replaced() {
        let mut bytes = query("axbxc.test", TYPE::A);
        bytes[14] = b'.';
        bytes[16] = 0x1b;
        let look_up = |name: &str, _| {
            assert_eq!(name, "a?b?c.test");
            Answer::NoSuchName
        };
        assert!(reply(&bytes, look_up).is_some());
    }

    #[test]
    fn truncated_queries_and_replies_are_not_looked_up() {
        let bytes = query("a.test", TYPE::A);
        for length in 0..bytes.len() {
            assert_eq!(reply(&bytes[..length], |_, _| panic!()).is_some(), length >= 12);
        }
        assert!(reply(&ask("a.test", TYPE::A), |_, _| panic!()).is_none());
    }
}
