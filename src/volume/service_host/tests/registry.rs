//! Tests of what a service that is not built in can add.

use std::sync::Arc;

use nexus_kernel::vfs::{Layer, PermissionCheck};
use nexus_kernel::{Error, FileId, RequestContext};
use nexus_services::api::{Request, Response};
use nexus_services::{Context, Metric, Service};

use super::{CTX, Fixture};

/// Makes views check modes.
struct Modes;

impl Service for Modes {
    fn name(&self) -> &str {
        "modes"
    }
    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }
    fn stop(&self) {}
    fn needs(&self) -> &[&str] {
        &["auth"]
    }
    fn layer(&self, _: &str) -> Option<Box<dyn Layer>> {
        Some(Box::new(PermissionCheck))
    }
    fn command(&self, command: &str) -> nexus_kernel::Result<String> {
        Ok(command.to_uppercase())
    }
    fn metrics(&self) -> Vec<Metric> {
        vec![Metric { name: "modes", help: "", is_counter: false, value: 7 }]
    }
}

#[test]
fn a_service_adds_a_layer_commands_and_metrics_and_its_views_close_with_it() {
    let fixture = Fixture::new("sqlite");
    let (services, name) = (fixture.volume.service_manager(), || "modes".to_owned());
    fixture.volume.services().offer(Arc::new(Modes)).unwrap();
    assert_eq!(services.load("modes").unwrap(), ["event-bus", "event-log", "auth", "modes"]);
    assert_eq!(fixture.ask(Request::Call { name: name(), command: "a".into() }), Response::Text("A".into()));
    assert!(services.metrics().iter().any(|metric| (metric.name, metric.value) == ("modes", 7)));

    fixture.add_user("bob");
    fixture.grant("bob", "editor", "/");
    let view = fixture.view("bob");
    let mkdir = |ctx| view.mknod(ctx, FileId::ROOT, b"d", nexus_kernel::command::NewKind::Directory, 0o755).map(drop);
    assert_eq!(mkdir(&const { RequestContext::new(54_321, 54_321) }), Err(Error::AccessDenied));
    assert_eq!(mkdir(CTX), Ok(()));

    assert_eq!(services.unload("modes").unwrap(), ["modes"]);
    services.load("modes").unwrap();
    assert_eq!(view.lookup(CTX, FileId::ROOT, b"d").map(drop), Err(Error::AccessDenied));
    assert_eq!(services.unload("auth").unwrap(), ["auth", "rebac", "agents", "namespaces", "modes"]);
}

#[test]
fn a_database_of_a_later_build_is_refused() {
    let fixture = Fixture::new("sqlite");
    let records = fixture.volume.service_stores.records().unwrap();
    let statements =
        ["CREATE TABLE counters (name TEXT PRIMARY KEY, value BIGINT)", "INSERT INTO counters VALUES ('schema', 999)"];
    records.transaction(&mut |sql| statements.iter().try_for_each(|text| sql.execute(text, &[]).map(drop))).unwrap();
    let error = fixture.try_ask(Request::ListUsers).unwrap_err().to_string();
    assert!(error.contains("schema 999"), "{error}");
}
