//! The order of the real layers.

use std::path::Path;

use nexus_kernel::vfs::Stage;
use nexus_services::Stack;
use nexus_services::api::Request;

use super::Fixture;

#[test]
fn a_call_passes_modes_skills_the_view_hooks_and_the_quota_in_that_order() {
    let fixture = Fixture::new("sqlite");
    fixture.add_user("ann");
    let scope = Default::default();
    fixture.ask(Request::AddAgent { name: "bot".into(), owner: Some("ann".into()), scope, ttl_sec: None });
    let services = fixture.volume.service_manager();

    let agent = services.open_view("agent:bot", None).unwrap().with_quota(Some(1 << 20));
    let stages = agent.stack(Path::new("/")).unwrap().checking_modes().stages();
    assert_eq!(stages, [Stage::Modes, Stage::Skills, Stage::Authorization, Stage::Hooks, Stage::Quota]);

    let user = services.open_view("user:ann", None).unwrap();
    assert_eq!(user.stack(Path::new("/")).unwrap().stages(), [Stage::Authorization, Stage::Hooks]);

    let guards = services.owner_guards();
    assert_eq!(Stack::of_owner(Some(&*guards)).checking_modes().stages(), [Stage::Modes, Stage::Hooks]);
}
