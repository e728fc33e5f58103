//! Tables of plans for an agent's own files.

use super::*;

#[test]
fn a_flag_wins_over_a_preset() {
    const PRESET: &str =
        "downloads = ['~/d/c']\nhistory = ['~/d/h/']\nstate = ['~/d/s/']\ncopy = ['~/d/f']\nkeep = ['~/d/k']";
    let with = |flags| tracked(flags, &["~/d/c/", "~/d/s/inner", "~/d/f: 1", "~/d/k: 2"]).preset(PRESET);
    for flags in ["--read ~/d", "--read ~", "--hide ~/d"] {
        with(flags).has(&["!bind...", "!copy...", "!login..."]);
    }
    with("--write ~").has(&["!bind ~/d/c...", "!bind ~/d/h...", "!copy...", "host hide ~/.cache/nexus/projects"]);
    with("--read ~/d/k").has(&["copy ~/d/f: 1", "!login...", "warning --read overrides the preset..."]);
    with("--read-only ~/d").has(&["host show ~/d/s/", "!bind ~/d/s...", "copy ~/d/k: 2", "!login..."]);
    with("--read-only ~/d/s/inner").has(&["bind ~/d/s...", "host read ~/d/s/inner"]);
    with("--write /home").has(&["bind ~/d/c...", "login ~/d/k None"]);
    tracked("", &["~/d/"]).preset("read = ['~/d']\nstate = ['~/d/s']").has(&["bind ~/d/s from ~/d/s"]);
}

#[test]
fn only_the_projects_own_state_is_shared() {
    const PRESET: &str = "state = ['~/p/{project}/']\nhistory = ['~/p/']";
    tracked("", &[]).preset(PRESET).has(&["bind ~/p/-home-me-app/ from ~/p/-home-me-app/", "!bind ~/p from..."]);
    tracked("", &WORKTREE).preset(PRESET).has(&["bind ~/p/-home-me-main/..."]);
    tracked("", &[WORKTREE[0], WORKTREE[2]]).preset(PRESET).has(&["!bind ~/p/-home-me-main/..."]);
    tracked("", &["~/p/-home-me-app -> /usr"])
        .preset(PRESET)
        .has(&["!bind ~/p/-...", "warning ~/p/-home-me-app/ is..."]);
    case(Kind::Server, "", &[]).preset(PRESET).has(&["bind ~/p from ~/.local/state/nexus/...", "!bind ~/p/-..."]);
}

#[test]
fn what_the_settings_refer_to_is_shown_or_named() {
    const PRESET: &str = "copy = ['~/.a/*.json', '~/.a/c.toml', '~/.a/c.yml']\ninstall = ['~/.a/skills', '~/.a/A.md']\n\
        keep_keys = { '~/.a/login' = ['account'] }";
    const FILES: [&str; 8] = [
        "~/h/guard.sh: . $DIR/lib.sh; grep ~/.ssh/id",
        "~/h/lib.sh",
        "~/h/my notes.py",
        "~/h/push.sh: TOKEN=abc12345",
        "~/h/skill/SKILL.md",
        "~/h/skill/.env",
        "~/.ssh/id: x",
        "~/app/planted -> ~/h/lib.sh",
    ];
    let with = |file| tracked("", &[FILES.as_slice(), &[file]].concat()).preset(PRESET);
    for file in [
        r#"~/.a/s.json: {"hooks":[{"command":"bash \"$HOME\"/h/guard.sh"}]}"#,
        "~/.a/c.toml: notify = ['~/h/guard.sh']",
        "~/.a/c.yml: lint-cmd:\n  - ~/h/guard.sh",
    ] {
        with(file).has(&["host show ~/h/guard.sh", "host show ~/h/lib.sh", "!host show ~/.ssh...", "!warning..."]);
    }
    with("~/.a/c.toml: args = ['~/h/my notes.py']").has(&["host show ~/h/my notes.py"]);
    tracked("--read /", &["/run/db=", "~/.a/c.toml: args = ['/run/db']"]).preset(PRESET).has(&["!host show /run..."]);
    with("~/.a/A.md: See @~/h/skill/SKILL.md.").has(&["host show ~/h/skill/SKILL.md"]);
    with("~/.a/skills/x -> ~/h/skill").has(&["host show ~/.a/skills/x", "host hide ~/h/skill/.env"]);
    for file in [
        "~/.a/c.toml: command = '~/h/push.sh'",
        "~/.a/c.toml: apiKeyHelper = '~/h/lib.sh'",
        "~/.a/c.toml: args = ['~/h', '~/.ssh/id']",
        "~/.a/c.toml: command = '~/app/planted'",
        "~/.a/skills/x -> ~/.ssh",
        "~/.a/skills/x -> ~/h",
    ] {
        with(file).has(&[
            "warning ~/.a/...",
            "!host show ~/h...",
            "!host show ~/.ssh...",
            "!host show ~/app...",
            "!host show ~/.a/skills/...",
        ]);
    }
    for file in [r#"~/.a/s.json: {"deny":["~/h/lib.sh"]}"#, r#"~/.a/login: {"account":{"command":"~/h/lib.sh"}}"#] {
        with(file).has(&["!host show ~/h...", "!warning..."]);
    }
}
