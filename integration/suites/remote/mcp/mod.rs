//! `nexus-fuse mcp`, driven by the official SDK's client. The scenarios are the Node.js programs in this folder.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::tool::{Tool, needs_feature};

/// The npm packages, relative to the tools' root directory.
const PACKAGES: &str = "mcp/node_modules";

pub fn cases(_: &Lab) -> Vec<Case> {
    let case = |name: &str, has_mount: bool, scenario: &'static str| {
        Case::new(format!("mcp {name}"), move |lab| run(lab, has_mount, scenario))
            .requires(|lab| lab.needs_tool(PACKAGES).and_then(|()| needs_feature("Node.js", "command -v node")))
            .requires(move |lab| if has_mount { lab.needs_mount() } else { Ok(()) })
    };
    vec![
        case("answers like the reference server over stdio and HTTP", true, include_str!("reference.js")),
        case("serves only the view, and roots only narrow it", true, include_str!("view.js")),
        case("gives an agent its own snapshots and log", false, include_str!("history.js")),
        case("offers an agent its approved skills", false, include_str!("skills.js")),
        case("serves a branch or snapshot", true, include_str!("branch.js")),
        case("over HTTP checks tokens, hosts and limits", false, include_str!("http.js")),
    ]
}

fn run(lab: &Lab, has_mount: bool, scenario: &str) -> Check {
    let server = Server::with(lab, has_mount, |daemon| daemon)?;
    Tool::new("node")
        .input(format!("{}\n{scenario}", include_str!("prelude.js")).into_bytes())
        .within(server.scratch.path())
        .env("NODE_PATH", std::path::absolute(lab.tools.with_file_name(PACKAGES))?)
        .env("PROGRAM", std::path::absolute(&lab.binary)?)
        .env("SERVER", server.address())
        .env("VOLUME", if has_mount { server.daemon.point() } else { server.daemon.data() })
        .ok()?;
    server.finish([])
}
