//! Tables of the requests that pass, and of what is redacted.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::http::request::Parts;

use super::credentials::HostSecrets;
use super::pull_requests::{Api, PullRequestName, PullRequests};
use super::push::{Push, packet};
use super::redact::Redactor;
use super::{PushRule, Secret, SecretValue, Settings, forge, graphql, key_store, lfs};

const VALUE: &str = "dummy/value+0123456789";

struct Dummy;

impl SecretValue for Dummy {
    fn get(&self) -> std::io::Result<String> {
        Ok(VALUE.to_owned())
    }

    fn note_rejected(&self) {}
}

/// Parses `METHOD URL|NAME: VALUE|...`.
fn request(text: &str) -> Parts {
    let mut parts = text.split('|');
    let (method, url) = parts.next().unwrap().split_once(' ').unwrap();
    let mut builder = hyper::Request::builder().method(method).uri(url);
    for (name, value) in parts.map(|header| header.split_once(": ").unwrap()) {
        builder = builder.header(name, value);
    }
    builder.body(()).unwrap().into_parts().0
}

fn rule() -> PushRule {
    PushRule { host: "forge.test".into(), repository: "me/app".into(), branches: vec!["agent/*".into()] }
}

#[test]
fn only_a_stand_in_in_an_authentication_header_is_replaced() {
    let secret = Secret { name: "K".into(), stand_in: "STAND-IN".into(), hosts: Vec::new(), value: Box::new(Dummy) };
    let secrets = HostSecrets { host: "forge.test", secrets: vec![&secret], is_forge: true };
    let sent = |text: &str| -> Option<String> {
        Some(secrets.swaps(&request(text)).ok()?.iter().map(|swap| swap.header_value("real")).collect())
    };
    for (text, expected) in [
        ("GET /|Authorization: Bearer STAND-IN", Some("Bearer real")),
        ("GET /|X-Goog-Api-Key: STAND-IN", Some("real")),
        ("GET /?page_token=1|X-CSRF-Token: a|Idempotency-Key: b", Some("")),
        ("GET /|Authorization: Basic Og==", Some("")),
        ("GET /|Authorization: Bearer other", None),
        ("GET /|Authorization: Bearer other STAND-IN", None),
        ("GET /|X-Api-Key: STAND-IN|X-Api-Key: other", None),
        ("GET /|Private_Token: other", None),
        ("GET /?access%5Ftoken=other", None),
        ("GET /?q=STAND-IN", None),
        ("GET /|User-Agent: STAND-IN", None),
        ("GET /|X-Amz-Meta-Token: STAND-IN", None),
    ] {
        assert_eq!(sent(text).as_deref(), expected, "{text}");
    }
    let basic = |login: &str| format!("Basic {}", STANDARD.encode(login));
    let token_as_user = format!("{}:STAND-IN", "t".repeat(40));
    for (login, expected) in [
        ("me:STAND-IN", Some("me:real")),
        ("STAND-IN:", Some("real:")),
        ("STAND-IN:other", None),
        (&token_as_user, None),
    ] {
        assert_eq!(sent(&format!("GET /|Authorization: {}", basic(login))), expected.map(basic), "{login}");
    }
}

#[test]
fn a_forge_takes_only_reads_new_pull_requests_and_pushes_to_the_project() {
    let settings = Settings { forges: vec!["forge.test".into()], push: Some(rule()), ..Settings::default() };
    let passes = |host, text: &str| forge::classify(&request(text), host, &settings).is_ok();
    let push = "git-receive-pack|Content-Type: application/x-git-receive-pack-request";
    let fetch = "git-upload-pack|Content-Type: application/x-git-upload-pack-request";
    for text in [
        "GET /repos/me/app/contents/git-receive-pack.txt",
        "POST /repos/me/app/pulls",
        "POST /me/app.git/info/lfs/locks/verify|Content-Type: application/vnd.git-lfs+json",
        "POST /api/v4/projects/me%2Fapp/merge_requests|Content-Type: application/json; charset=UTF-8",
        &format!("POST /other/app.git/{fetch}|Content-Encoding: gzip"),
        &format!("POST /me/app/{push}"),
    ] {
        assert!(passes("forge.test", text), "{text}");
    }
    for text in [
        "PUT /repos/me/app/pulls/1/merge",
        "POST /repos/me/app/git/refs",
        "POST /me/app.git/info/lfs/locks|Content-Type: application/vnd.git-lfs+json",
        "DELETE /repos/me/app/issues/1/labels/..",
        "POST /repos/me/app/issues/1/comments",
        "POST /repos/me/app%2Fmerges%3F/pulls",
        "POST /repos/../x/pulls",
        "GET /repos/me/app|X-HTTP-Method-Override: DELETE",
        "GET /repos/me/app?_method=delete",
        "GET /graphql?query=mutation",
        "GET /graphql|Content-Length: 9",
        "POST /graphql?query=mutation|Content-Type: application/json",
        "POST /graphql|Content-Type: application/x-www-form-urlencoded",
        &format!("POST /api/v1/repos/me/app/contents/{fetch}"),
        &format!("POST /me/app/../other/{push}"),
        &format!("POST /me/app/{push}|Content-Encoding: gzip"),
    ] {
        assert!(!passes("forge.test", text), "{text}");
    }
    assert!(passes("model.test", "DELETE /v1/files/1"));
    assert!(!passes("model.test", &format!("POST /me/app/{push}")));
    assert!(!passes("model.test", "POST /me/app/GIT%2Dreceive-pack"));
    assert_eq!(lfs::operation(br#"{"operation":"download","objects":[]}"#), Ok(lfs::Operation::Download));
    assert!(lfs::operation(br#"{"operation":"download","Operation":"upload"}"#).is_err());
}

#[test]
fn graphql_passes_only_as_reads_and_new_pull_requests() {
    for (query, passes) in [
        ("{ viewer { login } }", true),
        (
            "fragment f on R { id } # mutation\r\nquery Q($a: [I!] = [{b: 1}]) { r(s: \"} mutation \\\" {\") { ...f } }",
            true,
        ),
        ("mutation New($input: I!) { made: createPullRequest(input: $input) { pullRequest { url } } }", true),
        ("mutation { createPullRequest: deleteRef(input: {}) { id } }", false),
        ("mutation { createPullRequest { id } deleteRef { id } }", false),
        ("mutation { ...createPullRequest } fragment createPullRequest on Mutation { deleteRef }", false),
        ("query A { a } mutation B { deleteRef }", false),
        ("{ a } #\rmutation { deleteRef }", false),
        ("{ a(b: \"\"\" \" \"\"\") } mutation { deleteRef } # \") }", false),
        ("subscription { a }", false),
        ("{ a(} mutation { b ) }", false),
    ] {
        let body = serde_json::json!({"query": query, "variables": {}}).to_string();
        assert_eq!(graphql::check(body.as_bytes()).is_ok(), passes, "{query}");
    }
    for body in [r#"{"query":"mutation{a}","query":"{a}"}"#, r#"["{a}",{}]"#, r#"{"query":"{a}","id":"1"}"#, ""] {
        assert!(graphql::check(body.as_bytes()).is_err(), "{body}");
    }
}

#[test]
fn every_update_of_a_push_is_checked_however_it_is_split() {
    for (lines, passes) in [
        ("", true),
        ("shallow ID|ZERO ID refs/heads/agent/a\0 report-status|ID ID refs/heads/agent/b/c\n", true),
        ("ID ID refs/heads/agent/a|ID ID refs/heads/main", false),
        ("ID ZERO refs/heads/agent/a", false),
        ("ID ID refs/tags/agent/a", false),
        ("ID ID refs/heads/agent/../main", false),
        ("ID ID refs/heads/agent/a\0push-options", false),
        ("ID ID refs/heads/agent/a|ID ID refs/heads/agent/b\0push-options", false),
        ("push-cert\0report-status", false),
    ] {
        let text = lines.replace("ID", &"1".repeat(40)).replace("ZERO", &"0".repeat(40));
        let mut body: Vec<_> = text.split_terminator('|').flat_map(|line| packet(line.as_bytes())).collect();
        body.extend(b"0000PACK");
        let mut push = Push::default();
        let end = (0..body.len()).map(|length| push.parse(&body[..length])).find(|parsed| *parsed != Ok(false));
        assert_eq!(end == Some(Ok(true)) && push.check(&rule()).is_ok(), passes, "{lines:?}");
    }
}

#[test]
fn a_value_is_redacted_in_each_form_however_it_is_split() {
    let redactor = Redactor::new(&[VALUE.to_owned()]);
    let mut forms = vec![VALUE.to_owned(), VALUE.replace('/', "\\/"), "dummy%2Fvalue%2B0123456789".to_owned()];
    forms.extend(["", "a", "ab"].map(|user| STANDARD.encode(format!("{user}:{VALUE}"))));
    for text in forms.iter().map(|form| format!("key={form};\n")) {
        for size in 1..=text.len() {
            let mut pending = Vec::new();
            let mut sent = Vec::new();
            for part in text.as_bytes().chunks(size) {
                pending.extend(part);
                sent.extend(redactor.take_safe(&mut pending));
            }
            assert_eq!(sent.len(), text.len());
            assert!(String::from_utf8(sent).unwrap().contains(&"*".repeat(VALUE.len())), "{text} by {size}");
        }
    }
}

#[test]
fn what_is_held_back_does_not_depend_on_the_value() {
    let redactor = Redactor::new(&[VALUE.to_owned()]);
    assert_eq!(redactor.take_safe(&mut b"a dumm".to_vec()), redactor.take_safe(&mut b"a dumb".to_vec()));
}

#[test]
fn an_edit_has_one_pull_request_and_only_labels_assignees_and_reviewers() {
    let check = |fields: &str, input: &str| {
        graphql::check(
            format!(r#"{{"query":"mutation M($a: I!) {{ {fields} }}","variables":{{"a":{{{input}}}}}}}"#).as_bytes(),
        )
    };
    let update = "updatePullRequest(input: $a) { clientMutationId }";
    let repeated = check(update, r#""pullRequestId":"other","labelIds":[],"pullRequestId":"own""#);
    let Ok(graphql::Effect::PullRequestEdit { name, body }) = repeated else { panic!("{repeated:?}") };
    assert_eq!(name, PullRequestName::Node("own".into()));
    assert!(!String::from_utf8(body).unwrap().contains("other"));

    let own = r#""pullRequestId":"own""#;
    for (fields, input) in [
        (update, r#""pullRequestId":"own","baseRefName":"main""#),
        (update, r#""pullRequestId":"other","labelableId":"own""#),
        (update, r#""labelIds":[]"#),
        ("updatePullRequest(input: $b) { id }", own),
        ("updatePullRequest(input: {pullRequestId: 2}) { b(input: $a) { id } }", own),
        ("updatePullRequest: mergePullRequest(input: $a) { id }", own),
        ("updatePullRequest(input: $a) { id } requestReviews(input: $b) { id }", own),
    ] {
        assert!(check(fields, input).is_err(), "{fields} with {input}");
    }
    assert_eq!(check("createPullRequest(input: $a) { pullRequest { id } }", ""), Ok(graphql::Effect::NewPullRequest));
    assert_eq!(check("createPullRequest(input: $a) { pullRequest { id: title } }", ""), Ok(graphql::Effect::Other));
}

#[test]
fn a_new_pull_request_is_known_by_both_names_at_its_own_host() {
    let opened = PullRequests::default();
    opened.note_opened("forge.test", Api::Rest, br#"{"node_id":"N","html_url":"https://forge.test/Me/app/pull/7"}"#);
    for name in [PullRequestName::Node("N".into()), PullRequestName::numbered("me", "app", "7")] {
        assert!(opened.check_own("forge.test", &name).is_ok());
        assert!(opened.check_own("other.test", &name).is_err());
    }
    assert!(opened.check_own("forge.test", &PullRequestName::numbered("me", "other", "7")).is_err());
}

#[test]
fn a_login_of_git_lfs_stays_in_the_relay_and_serves_one_url() {
    let hosts = vec!["forge.test".into()];
    let secret = Secret { name: "K".into(), stand_in: "STAND-IN".into(), hosts, value: Box::new(Dummy) };
    let settings = Settings { secrets: vec![secret], ..Settings::default() };
    let logins = lfs::Logins::default();
    let shown = |href: &str| {
        let download = serde_json::json!({"href": href, "header": {"Authorization": "issued"}});
        let body = serde_json::json!({"objects": [{"actions": {"download": download}}]});
        let mut batch = lfs::BatchResponse::parse(body.to_string().as_bytes()).unwrap();
        logins.take_from(&mut batch, &settings, &[]);
        let body: serde_json::Value = serde_json::from_slice(&batch.to_bytes()).unwrap();
        body.pointer("/objects/0/actions/download/header/Authorization").unwrap().as_str().unwrap().to_owned()
    };
    assert_eq!(shown("https://storage.test/a"), "issued");
    let stand_in = shown("https://forge.test:443/a");
    assert_ne!(stand_in, "issued");
    let find = |host, path: &str| logins.find(host, &request(&format!("GET {path}|Authorization: {stand_in}")));
    assert_eq!(find("forge.test", "/a").unwrap().authorization, "issued");
    assert!(find("forge.test", "/b").is_none() && find("other.test", "/a").is_none());
}

fn self_signed() -> rustls::pki_types::CertificateDer<'static> {
    let mut params = rcgen::CertificateParams::new(["forge.test".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
}

#[test]
fn the_certificates_of_a_java_trust_store_are_kept() {
    let certificate = self_signed();
    let store = key_store::write(&[certificate.as_ref()].into());
    assert_eq!(key_store::certificates_in(&store), [certificate.as_ref()]);
    assert!(key_store::certificates_in(&store[..200]).is_empty());
}

#[test]
fn a_self_signed_server_needs_trust_its_name_and_valid_dates() {
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::{CertificateDer, UnixTime};

    let trusted = self_signed();
    let mut store = rustls::RootCertStore::empty();
    store.add(trusted.clone()).unwrap();
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    let provider = rustls::crypto::ring::default_provider();
    let usual = rustls::client::WebPkiServerVerifier::builder_with_provider(store.into(), provider.into());
    let verifier = super::verifier::Verifier { usual: usual.build().unwrap(), roots: [trusted.to_vec()].into() };
    let passes = |certificate: &CertificateDer<'_>, name: &str, now| {
        verifier.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
    };
    assert!(passes(&trusted, "forge.test", UnixTime::now()));
    assert!(!passes(&trusted, "other.test", UnixTime::now()));
    assert!(!passes(&self_signed(), "forge.test", UnixTime::now()));
    assert!(!passes(&trusted, "forge.test", UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 40))));
}
