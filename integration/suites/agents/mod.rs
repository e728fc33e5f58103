//! Claude Code, Codex and Gemini CLI under their presets. `presets.py` runs each in a network namespace of its own,
//! against the scripted model of `model_server.py`.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, needs_feature};

const AGENTS: [&str; 3] = ["claude", "codex", "gemini"];
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/agents/presets.py");
/// Succeeds if the ordinary user's Node.js is recent enough for Gemini CLI.
const NODE_PROBE: &str = "PATH=/usr/local/bin:/usr/bin node -e 'process.exit(+(parseInt(process.versions.node) < 20))'";

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let case = |agent: &'static str| {
        Case::new(format!("{agent} is undone and keeps its login but no hook"), move |lab| run(lab, agent))
            .requires(|lab| lab.needs_tool("agents/installed"))
            .requires(|_| needs_feature("Node.js 20", NODE_PROBE))
    };
    AGENTS.into_iter().map(case).collect()
}

fn run(lab: &Lab, agent: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "agents")?;
    Tool::new("python3")
        .args(["-B", SCRIPT, agent])
        .arg(&lab.binary)
        .arg(lab.tools.with_file_name("agents"))
        .arg(scratch.path())
        .run()?
        .check()
}
