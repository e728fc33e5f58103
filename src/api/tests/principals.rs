//! Tests of acting as a user or agent.

use std::io::ErrorKind;

use nexus_services::api::{Level, LogFilter, RawPath, Request, Response};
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
