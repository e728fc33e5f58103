//! Skills: their format, approval and tiers, and their files in views. The `remote` suite tests them through MCP.

mod tiers;
mod views;

use std::path::absolute;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use crate::services::dir::Dir;
use crate::services::fixture::refuses;

/// The reference validator, relative to the tools' root directory.
const REFERENCE: &str = "skills-ref";

pub fn cases(lab: &Lab) -> Vec<Case> {
    let mounted = |name: &str, body: fn(&Lab) -> Check| Case::new(name, body).requires(Lab::needs_mount);
    let mut cases = vec![
        mounted("skills are pinned, and read-only in views", views::pinned),
        mounted("skills cover a real .agents/skills and nothing else", views::covering),
        mounted("skills of a job stay the same for its rerun", views::in_jobs),
        mounted("skills override each other by tier, and each tier has its approvers", tiers::overriding),
    ];
    if !lab.servers {
        cases.extend([
            Case::new("skills of several megabytes arrive whole", large),
            mounted("skills appear on remote mounts", views::remote),
            Case::new("skills validate as with the reference validator", corpus)
                .requires(|lab| lab.needs_tool(REFERENCE)),
            Case::new("skills with links, special files or too much content are refused", refusals),
        ]);
    }
    cases
}

/// Writes the skill at `path` in `dir`. Its script prints `version`. Returns the folder's absolute path.
fn write_skill(dir: &Dir, path: &str, version: &str) -> Check<String> {
    let name = path.rsplit('/').next().unwrap_or(path);
    dir.write(&format!("{path}/SKILL.md"), &format!("---\nname: {name}\ndescription: {version}\n---\n"))?;
    dir.write(&format!("{path}/scripts/run"), &format!("#!/bin/sh\nprintf {version}\n"))?;
    dir.sh(&format!("chmod +x {path}/scripts/run"))?;
    Ok(dir.path(path).display().to_string())
}

fn corpus(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "skills")?;
    let python = Tool::python(include_str!("corpus.py")).arg(absolute(&lab.binary)?).within(scratch.path());
    python.env("PYTHONPATH", absolute(lab.tools.with_file_name(REFERENCE))?).ok().map(drop)
}

fn large(lab: &Lab) -> Check {
    let mut volume = crate::services::fixture::Volume::new(lab)?;
    let folder = write_skill(&volume.root, "fonts", "v1")?;
    volume
        .root
        .sh("mkdir work; head -c 5M /dev/urandom >fonts/large; for name in {1..80}; do seq 4000 >fonts/$name; done")?;
    volume.all(&[&format!("skill add {folder} --approve"), "skill show fonts", "agent add clerk --read work"])?;
    volume.view("agent:clerk")?.sh(&format!("diff -r .agents/skills/fonts {folder}"))?;
    volume.finish()
}

fn refusals(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "skills")?;
    let dir = Dir(scratch.path().to_owned());
    let flaws = [
        ("link", "ln -s ../SKILL.md scripts/x", "link/scripts/x: a skill cannot have symbolic links"),
        ("pipe", "mkfifo x", "special files"),
        ("large", "truncate -s 1T x", "8 MiB"),
        ("many", "touch {1..255}", "256 files"),
        ("deep", "mkdir -p 1/2/3/4/5/6/7/8/9/10/11/12/13/14/15/16/17", "16 levels"),
        ("escape", "touch $'\\e'", "control characters"),
        ("invalid", "sed -i '3a version: 1' SKILL.md", "invalid/SKILL.md, line 4: unknown field \"version\""),
    ];
    for (name, flaw, message) in flaws {
        let folder = write_skill(&dir, name, "v1")?;
        dir.sh(&format!("cd {name} && {flaw}"))?;
        refuses(Tool::new(&lab.binary).args(["skill", "add", &folder, "--mount"]).arg(scratch.path()), message)?;
    }
    Ok(())
}
