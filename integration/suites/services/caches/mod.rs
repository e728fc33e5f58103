//! What Linux caches in views, and how watchers hear of changes from elsewhere. Each case is a function of a script.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const FILES: [(&str, &str); 5] = [
    ("polling.py", include_str!("../../../polling/polling.py")),
    ("views.py", include_str!("views.py")),
    ("model.py", include_str!("model.py")),
    ("watchers.py", include_str!("watchers.py")),
    ("daemon.py", include_str!("../../production/restart/daemon.py")),
];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |script: &'static str, name: &'static str| Case::new(name, move |lab| run(lab, script, name));
    vec![
        case("views.py", "a warm view needs few requests"),
        case("views.py", "a cached view shows each change at once"),
        case("views.py", "opens stay exact while the view changes the directory"),
        case("views.py", "a cached view follows rights and logs each denial"),
        case("views.py", "cached mounts that change one directory do not deadlock"),
        case("views.py", "closing a reader releases its lock"),
        case("views.py", "repeated reads are folded only on request"),
        case("model.py", "cached views agree with uncached ones"),
        case("watchers.py", "watchers hear of views merges and undo"),
        case("watchers.py", "watchers hear of other members").heavy(),
        case("watchers.py", "watchers hear of new directories"),
        case("watchers.py", "watchers survive a flood that changes no file"),
        case("watchers.py", "chokidar notices an agent")
            .requires(|lab| lab.needs_tool("chokidar/node_modules/chokidar")),
    ]
}

fn run(lab: &Lab, script: &str, name: &str) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "caches")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let tool = Tool::new("python3").arg(scratch.path().join(script)).arg(name.replace(' ', "_"));
    let tool = tool.env("BINARY", &lab.binary).env("ADDRESSES", [ports::address()?, ports::address()?].join(" "));
    let tool = tool.env("SEED", lab.seed.to_string()).env("STEPS", lab.scale(lab.shorten("40", "80"), "2000"));
    let tool = tool.env("NODE_PATH", lab.tools.with_file_name("chokidar/node_modules"));
    print!("{}", tool.within(scratch.path()).timeout_s(900).ok()?);
    Ok(())
}
