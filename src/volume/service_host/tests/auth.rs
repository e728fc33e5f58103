//! Tests of groups, of expiry, and of the cached keys of OpenID Connect providers.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpListener;

use nexus_kernel::FileId;
use nexus_services::api::{Action, Level, OidcIdentity, OidcProvider, Request, Response};
use nexus_services::{Caller, Credential};

use super::clock::{HOUR_SEC, with_clock};
use super::runs::writing;
use super::{Fixture, list, raw};
use crate::Fs;

/// The public key `one`, which was made for this test.
const KEYS: &str = r#"{"keys":[{"kty":"OKP","kid":"one","x":"fH1_TZIv3cLAABQbRDjtDs3K6yBzw_CcfpaKQs6vSHg"}]}"#;
/// `{"alg":"EdDSA","kid":"one"}`.
const HEADER: &str = "eyJhbGciOiJFZERTQSIsImtpZCI6Im9uZSJ9";
/// `{"alg":"EdDSA","kid":"retired"}`.
const RETIRED_HEADER: &str = "eyJhbGciOiJFZERTQSIsImtpZCI6InJldGlyZWQifQ";
/// `{"iss":"corp","aud":"nexus","sub":"1234","exp":7258118400}`, which expires in 2200.
const CLAIMS: &str = "eyJpc3MiOiJjb3JwIiwiYXVkIjoibmV4dXMiLCJzdWIiOiIxMjM0IiwiZXhwIjo3MjU4MTE4NDAwfQ";
/// The signature of [`HEADER`] and [`CLAIMS`] by the key `one`.
const SIGNATURE: &str = "M9BUK7Z4-C7iraGY9OIc2oJxZYtCDnLT8OVzPubQZQM4oQ-UC-ZaEWPURy7FU-Bhuxs5N4s7xwod9V-U91QYAQ";

impl Fixture {
    fn authenticate(&self, token: &str) -> nexus_services::Result<Caller> {
        self.volume.service_manager().authenticate(Credential::Token(token), "test")
    }

    fn add_member(&self, group: &str, member: &str) -> nexus_services::Result<Response> {
        self.try_ask(Request::AddMembers { group: group.into(), members: vec![member.into()] })
    }
}

#[track_caller]
fn assert_refused<T>(result: nexus_services::Result<T>, message: &str) {
    let Err(error) = result else { panic!("expected a refusal with {message:?}") };
    assert!(error.to_string().contains(message), "{error}");
}

#[test]
fn groups_nest_within_a_limit_and_without_cycles() {
    with_clock(|fixture, _| {
        fixture.files().create_dir("/team").unwrap();
        fixture.files().write("/team/file", "text").unwrap();
        fixture.add_user("bob");
        fixture.add_member("g1", "bob").unwrap();
        for level in 2..=16 {
            fixture.add_member(&format!("g{level}"), &format!("group:g{}", level - 1)).unwrap();
        }
        fixture.grant("group:g16", "viewer", "/team");
        let view = fixture.view("user:bob");
        let bob = Fs::new(view.clone(), FileId::ROOT);
        assert_eq!(bob.read_to_string("/team/file").unwrap(), "text");
        let why = fixture.ask(Request::Why { principal: "bob".into(), action: Action::Read, path: raw("/team/file") });
        let Response::Verdict(verdict) = &why else { panic!("{why:?}") };
        for group in ["group:g1", "group:g8", "group:g16"] {
            assert!(verdict.allowed && verdict.reasons.concat().contains(group), "{verdict:?}");
        }

        assert_refused(fixture.add_member("g1", "group:g3"), "cycle");
        assert_refused(fixture.add_member("g1", "group:g1"), "cycle");
        assert_refused(fixture.add_member("g17", "group:g16"), "at most 16 deep");
        fixture.ask(Request::AddMembers { group: "below".into(), members: Vec::new() });
        assert_refused(fixture.add_member("g1", "group:below"), "at most 16 deep");

        fixture.ask(Request::RemoveMembers { group: "g8".into(), members: vec!["group:g7".into()] });
        assert_eq!(bob.read("/team/file").unwrap_err().kind(), ErrorKind::NotFound);
        assert!(!bob.exists("/team/file").unwrap());
        assert!(list(&*view, FileId::ROOT).unwrap().is_empty());
    });
}

#[test]
fn tokens_and_agents_work_until_the_second_of_their_expiry() {
    with_clock(|fixture, clock| {
        fixture.add_user("bob");
        fixture.ask(Request::AddAgent { name: "brief".into(), owner: None, scope: writing("/"), ttl_sec: Some(60) });
        let of_user = fixture.token("user:bob");
        let of_agent = fixture.token("agent:brief");
        clock.advance_sec(59);
        fixture.authenticate(&of_agent).unwrap();
        clock.advance_sec(1);
        assert_refused(fixture.authenticate(&of_agent), "agent:brief has expired");
        clock.advance_sec(HOUR_SEC - 61);
        fixture.authenticate(&of_user).unwrap();
        clock.advance_sec(1);
        assert_refused(fixture.authenticate(&of_user), "expired 0 s ago");
    });
}

/// Answers the first request with [`KEYS`], and hangs up on the second.
fn serve_keys_once(listener: &TcpListener) {
    let (mut stream, _) = listener.accept().unwrap();
    for line in BufReader::new(&stream).lines() {
        if line.unwrap().is_empty() {
            break;
        }
    }
    write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{KEYS}", KEYS.len()).unwrap();
    listener.accept().unwrap();
}

#[test]
fn fetches_of_keys_are_five_seconds_apart_and_a_failed_one_drops_no_key() {
    with_clock(|fixture, clock| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let jwks_url = Some(format!("http://{}/keys", listener.local_addr().unwrap()));
        let server = std::thread::spawn(move || serve_keys_once(&listener));
        let provider = OidcProvider { name: "corp".into(), issuer: "corp".into(), audience: "nexus".into(), jwks_url };
        fixture.ask(Request::AddProvider { provider });
        let oidc = Some(OidcIdentity { provider: "corp".into(), subject: "1234".into() });
        fixture.ask(Request::AddUser { name: "dana".into(), level: Level::Agent, uid: None, oidc });
        let good = format!("{HEADER}.{CLAIMS}.{SIGNATURE}");
        let retired = format!("{RETIRED_HEADER}.{CLAIMS}.{SIGNATURE}");

        fixture.authenticate(&good).unwrap();
        clock.advance_sec(4);
        assert_refused(fixture.authenticate(&retired), "unknown key");
        clock.advance_sec(1);
        assert_refused(fixture.authenticate(&retired), "cannot get the provider's keys");
        fixture.authenticate(&good).unwrap();
        server.join().unwrap();
    });
}
