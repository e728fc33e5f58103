//! Tests of acting as a user or agent.

use std::io::ErrorKind;

use nexus_services::api::hooks::{HandlerSpec, HookRequest, HookSpec, Phase};
use nexus_services::api::{CommandSpec, Level, LogFilter, RawPath, Request, Response};
use nexus_services::{Caller, MountMap};

use super::{kind, names, volume};
use crate::Fs;

fn ask(fs: &Fs, request: Request) -> Response {
    fs.volume().unwrap().service_manager().handle(&Caller::OWNER, &request, &MountMap::identity()).unwrap()
}

#[test]
fn a_principal_has_only_its_view_and_is_audited() {
    let (_dir, fs) = volume();
    fs.create_dir("work").and(fs.create_dir("docs")).and(fs.write("docs/f", "")).and(fs.write("secret", "")).unwrap();
    ask(&fs, Request::AddUser { name: "bob".into(), level: Level::Agent, uid: None, oidc: None });
    for (relation, path) in [("editor", "/work"), ("viewer", "/docs")] {
        let (user, relation, path) = ("bob".into(), relation.into(), RawPath(path.into()));
        ask(&fs, Request::Grant { user, relation, path, condition: None });
    }
    let bob = fs.as_principal("user:bob").unwrap();
    assert_eq!(names(&bob, "/"), ["docs", "work"]);
    assert_eq!(kind(bob.read("work/../secret")), ErrorKind::NotFound);
    assert_eq!(kind(bob.write("docs/f", "")), ErrorKind::PermissionDenied);
    bob.write("work/f", "by bob").unwrap();
    assert_eq!(fs.read("work/f").unwrap(), b"by bob");

    let filter = LogFilter { principal: Some("user:bob".into()), ops: vec!["create".into()], ..LogFilter::default() };
    let Response::Events(page) = ask(&fs, Request::ReadLog { filter, after: None, wait_ms: 0 }) else { panic!() };
    assert_eq!(page.events.into_iter().map(|event| event.path).collect::<Vec<_>>(), [Some(RawPath("/work/f".into()))]);

    assert!(bob.volume().is_none());
    assert_eq!(kind(bob.as_principal("user:bob")), ErrorKind::Unsupported);
    assert_eq!(kind(bob.create_snapshot("work", "s")), ErrorKind::Unsupported);
    assert!(fs.as_principal("user:nobody").is_err() && fs.as_principal("owner").is_err());

    ask(&fs, Request::Revoke { user: "bob".into(), relation: None, path: RawPath("/work".into()) });
    assert_eq!(kind(bob.read("work/f")), ErrorKind::NotFound);
}

#[test]
fn guards_apply_to_the_owner_and_a_command_denies_without_a_daemon() {
    let (_dir, fs) = volume();
    fs.create_dir("app").and(fs.write("app/kept", "old")).and(fs.write("app/scanned", "")).unwrap();
    fs.create_snapshot("app", "before").and(fs.create_branch("app", "try")).unwrap();
    fs.write("app/kept", "new").unwrap();
    let command = CommandSpec { argv: vec![RawPath("true".into())], ..CommandSpec::default() };
    for (name, phase, handler) in [
        ("kept", Phase::PreSetattr, HandlerSpec::Rule { text: "true".into() }),
        ("scanned", Phase::PreOpen, HandlerSpec::Command { command, rights: Default::default() }),
    ] {
        let (name, pattern) = (name.to_owned(), format!("/app/{name}"));
        let spec = HookSpec { name, phase, pattern, principals: Vec::new(), priority: 0, timeout_sec: None, handler };
        ask(&fs, Request::Hooks { ask: Box::new(HookRequest::Add { spec: Box::new(spec) }) });
    }
    assert_eq!(kind(fs.write("app/kept", "")), ErrorKind::PermissionDenied);
    assert_eq!(kind(fs.open_branch("try").unwrap().write("kept", "")), ErrorKind::PermissionDenied);
    assert_eq!(kind(fs.restore_snapshot("before")), ErrorKind::PermissionDenied);
    assert_eq!(kind(fs.read("app/scanned")), ErrorKind::PermissionDenied);
    assert_eq!(fs.read("app/kept").unwrap(), b"new");
}
