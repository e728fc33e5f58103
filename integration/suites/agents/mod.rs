//! Claude Code, Codex and Gemini CLI under their presets. `presets.py` runs each in a network namespace of its own,
//! against the scripted model of `model_server.py`.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, needs_feature};

const AGENTS: [&str; 3] = ["claude", "codex", "gemini"];
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/agents");
/// Each agent, with a driver of `steps.py` that gives it prompts.
const CONVERSATIONS: [(&str, &str); 5] =
    [("claude", "stream"), ("claude", "shell"), ("codex", "shell"), ("gemini", "shell"), ("gemini", "editor")];
/// Succeeds if the ordinary user's Node.js is recent enough for Gemini CLI.
const NODE_PROBE: &str = "PATH=/usr/local/bin:/usr/bin node -e 'process.exit(+(parseInt(process.versions.node) < 26))'";

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for agent in AGENTS {
        let name = format!("{agent} is undone and keeps its login but no hook");
        cases.push(Case::new(name, move |lab| run(lab, script("presets.py"), agent)));
        let name = format!("{agent} works with a key that it cannot read");
        cases.push(Case::new(name, move |lab| run(lab, script("keys.py"), agent)).long());
    }
    for (agent, driver) in CONVERSATIONS {
        for site in ["tracked", "volume"] {
            let name = format!("{agent} has a step for each prompt: {driver}, {site}");
            let steps = move || script("steps.py").env("DRIVER", driver).env("SITE", site).timeout_s(1000);
            cases.push(Case::new(name, move |lab| run(lab, steps(), agent)).long());
        }
    }
    let with_needs = |case: Case| {
        case.requires(|lab| lab.needs_tool("agents/installed")).requires(|_| needs_feature("Node.js 26", NODE_PROBE))
    };
    cases.into_iter().map(with_needs).collect()
}

fn script(name: &str) -> Tool {
    Tool::new("python3").arg("-B").arg(format!("{SCRIPTS}/{name}"))
}

fn run(lab: &Lab, script: Tool, agent: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "agents")?;
    script.arg(agent).arg(&lab.binary).arg(lab.tools.with_file_name("agents")).arg(scratch.path()).run()?.check()
}
