//! Tables of plans, on a machine in memory.
//!
//! A plan is written out as one fact on each line. A row gives the flags, the files, and the facts that must be there, or
//! with `!` must not. A fact that ends in `...` stands for all that start with it.

mod home;
mod prompts;
mod tools;

use clap::Parser;
use nexus_client::find::Volume;
use nexus_remote::{ConnectOptions, Endpoint};

use super::*;
use crate::machine::testing::{HOME, VOLUME, machine};
use crate::policy::Options;
use crate::preset::Preset;
use crate::rules::Rules;
use crate::rules::toml_file::TomlFile;
use crate::site::Project;
use crate::site::remote::Remote;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Tracked,
    Volume,
    Server,
    Workspace,
}

const WORKTREE: [&str; 6] = [
    "~/app/.git: gitdir: ~/main/.git/worktrees/app",
    "~/main/.git/worktrees/app/gitdir: ~/app/.git",
    "~/main/.git/worktrees/app/commondir: ../..",
    "~/main/.git/objects/",
    "~/main/.git/HEAD",
    "~/main/.env",
];

struct Case {
    kind: Kind,
    flags: &'static str,
    preset: Option<&'static str>,
    machine: Machine,
    answers: Answers,
}

/// A run whose project is `~/app`, `/mnt/nexus/app` or `/work/app`.
fn case(kind: Kind, flags: &'static str, files: &[&str]) -> Case {
    Case { kind, flags, preset: None, machine: machine(files), answers: Answers::default() }
}

fn tracked(flags: &'static str, files: &[&str]) -> Case {
    case(Kind::Tracked, flags, files)
}

fn site(kind: Kind) -> Site {
    let project = |top: &str| Project { typed: Path::new(top).join("app"), path: Path::new(top).join("app") };
    let volume = Volume::OF_SERVER;
    let remote = Remote {
        servers: "hub:7421".into(),
        endpoint: Endpoint::Servers { addresses: Vec::new(), token: String::new(), ca_file: None },
        options: ConnectOptions::default(),
        top: "/work".into(),
        project: Some(project("/work")),
        directory: "/work/app".into(),
        origin: None,
    };
    match kind {
        Kind::Tracked => Site::Tracked { volume, project: project(HOME) },
        Kind::Volume => {
            Site::Volume { volume, mount_point: VOLUME.into(), source: String::new(), project: Some(project(VOLUME)) }
        }
        Kind::Server => Site::Server(remote),
        Kind::Workspace => Site::Workspace(remote),
    }
}

impl Case {
    fn preset(self, text: &'static str) -> Case {
        Case { preset: Some(text), ..self }
    }

    fn plan(self) -> CodedResult<Plan> {
        #[derive(Parser)]
        struct Flags {
            #[command(flatten)]
            rules: Rules,
        }
        let Case { kind, flags, preset, mut machine, answers } = self;
        let rules = Flags::try_parse_from(format!("run {flags}").replace('~', HOME).split_whitespace()).unwrap().rules;
        let preset = preset.map(|text| Preset::parse(&TomlFile(text.replace('~', HOME)), &machine).unwrap());
        let policy = Policy::combine(&Options { rules, ..Options::default() }, Rules::default(), preset, &machine)?;
        machine.planned_dirs.clone_from(&policy.missing_dirs);
        Inputs { policy, site: site(kind), answers, machine }.plan(Baseline::default())
    }

    #[track_caller]
    fn has(self, expected: &[&str]) {
        let kind = self.kind;
        let facts = self.plan().map_or_else(|error| vec![format!("error {error}")], |plan| facts(&plan));
        let facts: Vec<_> = facts.iter().map(|fact| fact.replace(HOME, "~")).collect();
        let is_there = |wanted: &str| match wanted.strip_suffix("...") {
            Some(start) => facts.iter().any(|fact| fact.starts_with(start)),
            None => facts.iter().any(|fact| fact == wanted),
        };
        assert_eq!(is_there("error..."), expected[0].starts_with("error"), "{kind:?}: {facts:#?}");
        for line in expected {
            assert_eq!(
                is_there(line.trim_start_matches('!')),
                !line.starts_with('!'),
                "{line} in {kind:?}: {facts:#?}"
            );
        }
    }
}

fn facts(plan: &Plan) -> Vec<String> {
    let Plan { sandbox, run, .. } = plan;
    let mut facts = vec![format!("command {}", run.command), format!("start {}", sandbox.working_dirs[0].display())];
    for (word, paths) in [
        ("read", &sandbox.read),
        ("write", &sandbox.write),
        ("hide", &sandbox.hide),
        ("show", &sandbox.read_if_present),
    ] {
        facts.extend(paths.iter().map(|path| format!("host {word} {}", path.display())));
    }
    for (word, paths) in [("read", &run.scope.read), ("write", &run.scope.write)] {
        facts.extend(paths.iter().map(|path| format!("view {word} {}", path.0.display())));
    }
    for (word, patterns) in [("hide", &run.scope.hide), ("read-only", &run.scope.read_only)] {
        facts.extend(patterns.iter().map(|pattern| format!("view {word} {pattern}")));
    }
    facts.extend(
        sandbox.binds.iter().map(|bind| format!("bind {} from {}", bind.target.display(), bind.source.display())),
    );
    facts.extend(run.repository.iter().map(|path| format!("repository {}", path.0.display())));
    for copy in &sandbox.copies {
        facts.push(format!("copy {}: {}", copy.path.display(), String::from_utf8_lossy(&copy.content)));
    }
    for creation in &plan.creations {
        facts.push(format!("{} {}", if creation.is_dir { "mkdir" } else { "touch" }, creation.path.display()));
    }
    facts.extend(plan.sandbox.overlays.iter().map(|overlay| format!("overlay {}", overlay.dir.display())));
    facts.extend(plan.sandbox.covered.iter().map(|path| format!("cover {}", path.display())));
    facts.extend(sandbox.env.iter().map(|(name, value)| format!("env {}={}", name.display(), value.display())));
    facts.extend(sandbox.network.iter().map(|rules| format!("hosts [{}]", rules.allow_host.join(" "))));
    facts.extend(sandbox.network.iter().flat_map(|rules| &rules.allow_local).map(|port| format!("local {port}")));
    facts.extend(sandbox.limits.pids.map(|pids| format!("pids {pids}")));
    facts.extend(
        plan.home
            .iter()
            .flat_map(|home| &home.logins)
            .map(|login| format!("login {} {:?}", login.path.display(), login.keys)),
    );
    facts.extend(plan.warnings.0.iter().map(|warning| format!("warning {warning}")));
    facts
}

#[test]
fn the_same_rules_apply_at_every_site() {
    for (kind, project) in
        [(Kind::Tracked, "~/app"), (Kind::Volume, "/mnt/nexus/app"), (Kind::Server, "/app"), (Kind::Workspace, "/app")]
    {
        case(kind, "", &[]).has(&[
            &format!("view write {project}"),
            "!warning...",
            "!mkdir...",
            "!hosts...",
            "!env...",
        ]);
        case(kind, "--hide *.key --read-only *.lock", &[]).has(&["view hide *.key", "view read-only *.lock"]);
        case(kind, "--write /srv", &["/srv/"]).has(&["host write /srv", "warning /srv is outside..."]);
        case(kind, "--read /srv", &["/srv/"]).has(&["host read /srv", "!warning..."]);
        case(kind, "--read /srv --hide *.key", &["/srv/"]).has(&["warning /srv is outside..."]);
        case(kind, "--read /srv", &[]).has(&["error cannot access /srv..."]);
        case(kind, "--hide /srv/key", &["/srv/key"]).has(&["host hide /srv/key", "!view hide..."]);
        case(kind, "--hide /srv/*.key", &["/srv/"]).has(&["error /srv/*.key is outside..."]);
        case(kind, "--env API_* --env API_KEY=own --env UNSET", &[]).has(&[
            "env API_URL=u",
            "env API_KEY=own",
            "!env UNSET...",
        ]);
        case(kind, "--no-network --read /srv", &["/srv/db="]).has(&["hosts []", "warning the network rules do not..."]);
        case(kind, "--frozen", &[]).has(&["error only a branch can be frozen..."]);
        case(kind, "", &[]).preset("cache = ['~/.npm']").has(&["bind ~/.npm from ~/.cache/nexus/projects/..."]);
    }
}

#[test]
fn a_path_goes_to_the_view_or_the_host_by_where_it_leads() {
    tracked("--read .", &[]).has(&["view read ~/app", "!view write..."]);
    tracked("--read /short/a", &["/short -> ~/app", "~/app/a"]).has(&["view read ~/app/a", "host show /short/a"]);
    tracked("--hide /short/*.key", &["/short -> ~/app"]).has(&["view hide ~/app/*.key"]);
    tracked("--read keys", &["~/app/keys -> ~/.ssh", "~/.ssh/"]).has(&["error the link ~/app/keys leads out..."]);
    tracked("--hide ~/app/keys", &["~/app/keys -> /usr"]).has(&["view hide ~/app/keys", "!host hide..."]);
    tracked("--hide /mnt/nexus/app", &[]).has(&["warning '/mnt/nexus/app' is on another Nexus mount..."]);
    case(Kind::Server, "--read /work/docs --hide /work/a", &[]).has(&[
        "view read /docs",
        "view hide /a",
        "start /work/app",
    ]);
    case(Kind::Server, "--read /work/../etc", &[]).has(&["error /work/../etc must be an absolute path..."]);
    case(Kind::Server, "--read /a", &["/a -> /work", "/work/"]).has(&["error the server's files would cover /work..."]);
}

#[test]
fn read_only_on_the_host_takes_access_away_and_gives_none() {
    tracked("--write /a --read-only /a/b", &["/a/b/"]).has(&["host write /a", "host read /a/b"]);
    tracked("--write /a/b --read-only /a", &["/a/b/"]).has(&["host read /a/b", "!host write...", "!host read /a"]);
    tracked("--read-only ~/.ssh", &["~/.ssh/"]).has(&["!host read..."]);
    tracked("--write ~ --protect-git", &["~/.gitconfig"]).has(&["host read ~/.gitconfig"]);
}

#[test]
fn patterns_match_no_more_than_is_meant() {
    const PRESET: &str = "hide = ['**/.env', '/missing']";
    tracked("--hide me/**", &[]).has(&["view hide ~/app/**/me/**"]);
    tracked("", &[]).preset(PRESET).has(&["view hide **!node_modules!site-packages/.env", "!host hide /missing"]);
    tracked("--hide **/.env", &[]).preset(PRESET).has(&["view hide **/.env", "!view hide **!..."]);
    tracked("--lift **/.env", &[]).preset(PRESET).has(&["!view hide..."]);
    tracked("--lift .envy", &[]).preset(PRESET).has(&["error there is no pattern '.envy' to lift..."]);
}

#[test]
fn a_repository_outside_the_project_is_tracked_only_if_it_links_back() {
    let with = |file| [WORKTREE.as_slice(), &[file]].concat();
    tracked("", &WORKTREE).preset("").has(&["repository ~/main/.git", "!bind ~/main...", "!warning..."]);
    for flags in ["--branch b", "--read ~/main", "--write ~/main/.git", "--write ~/main/.git/objects"] {
        tracked(flags, &WORKTREE).preset("").has(&["!repository..."]);
    }
    tracked("--hide ~/main/.git/HEAD --read-only ~/main", &WORKTREE)
        .preset("")
        .has(&["view hide ~/app/.nexus-repository/.git/HEAD", "view read-only ~/app/.nexus-repository/.git"]);
    let refused = ["!repository...", "!host show ~/main...", "warning git may not work, because .git names..."];
    tracked("", &with("~/main/.git/worktrees/app/gitdir: /usr")).preset("").has(&refused);
    tracked("", &WORKTREE[..3]).preset("").has(&refused);
    let mut submodule = with("~/app/.git: gitdir: ~/main/.git");
    tracked("", &submodule).preset("").has(&refused);
    submodule.push("~/main/.git/config: [core]\nworktree = ../../app");
    tracked("", &submodule).preset("").has(&["repository ~/main/.git"]);
}

#[test]
fn a_linked_worktree_that_cannot_be_tracked_gets_only_what_a_commit_needs() {
    tracked("", &WORKTREE).has(&["warning this is a linked worktree, where git needs --write...", "!bind..."]);
    tracked("--write ~/main/.git/objects", &WORKTREE).preset("hide = ['**/.env']").has(&[
        "warning this is a linked worktree: git cannot delete...",
        "host show ~/main/.git",
        "bind ~/main/.git/objects from ~/main/.git/objects",
        "!bind ~/main/.git from...",
        "copy ~/main/.git/worktrees/app/commondir: ../..",
        "touch ~/main/.git/worktrees/app/config.worktree",
        "copy ~/main/.git/worktrees/app/config.worktree: ",
        "host hide ~/main/.env",
    ]);
    tracked("--branch b", &WORKTREE).preset("").has(&["host read ~/main/.git", "!bind..."]);
    tracked("", &["~/.git/", "~/.env"])
        .preset("hide = ['**/.env']")
        .has(&["warning git may not work...", "host hide ~/.env"]);
}

#[test]
fn a_preset_fills_the_home_directory() {
    tracked("", &[]).preset("command = ['$SHELL']").has(&["command zsh"]);
    tracked("", &[]).preset("write = ['~/new/dir']").has(&["mkdir ~/new/dir", "host write ~/new/dir"]);
    tracked("", &[]).preset("write = ['~/a/../b']").has(&["mkdir ~/a/../b"]);
    tracked("", &[]).preset("write = ['~/a/b']\nread_only = ['~/a']").has(&["host read ~/a/b", "!host write..."]);
    tracked("", &[]).preset("read = ['~/missing']").has(&["!host read..."]);
    tracked("", &[]).preset("state = ['~/d/', '~/f']").has(&["mkdir ~/d/", "touch ~/f", "bind ~/f from ~/f"]);
    tracked("", &[]).preset("cache = ['~/c/inner', '~/c']").has(&["bind ~/c from...", "!bind ~/c/inner..."]);
    tracked("--write ~/c", &["~/c/"]).preset("cache = ['~/c']").has(&["!bind..."]);
    tracked("--read ~/c/a", &["~/c/a"]).preset("cache = ['~/c']").has(&["!bind..."]);
    tracked("", &["~/s: 1"]).preset("copy = ['~/s', '~/t']").has(&["copy ~/s: 1", "!copy ~/t...", "!login..."]);
    tracked("", &["~/s: 1"]).preset("keep = ['~/s', '~/t']").has(&["copy ~/s: 1", "login ~/s None", "login ~/t None"]);
    tracked("", &[]).preset("keep_keys = { '~/s' = ['id'] }").has(&["login ~/s Some([\"id\"])"]);
    tracked("--write ~/d", &["~/d/s"]).preset("keep = ['~/d/s']").has(&["!login...", "!copy..."]);
    tracked("", &["~/.npmrc: registry=x"]).preset("").has(&["copy ~/.npmrc: registry=x"]);
    let installed = ["/usr/bin/tool -> ~/venv/bin/tool", "~/venv/bin/tool", "~/venv/pyvenv.cfg"];
    tracked("", &installed).preset("command = ['tool']").has(&["host show ~/venv"]);
}

#[test]
fn the_search_path_neither_shows_the_home_directory_nor_runs_the_projects_git() {
    for path in ["/home/me:/home/me/app/bin", "bin:/home"] {
        let mut case = tracked("", &["~/app/bin/git"]).preset("");
        case.machine.env.insert("PATH".into(), path.into());
        case.has(&["!copy...", "!host show ~", "!host show /home", "!host show bin"]);
    }
}

#[test]
fn the_store_of_pnpm_has_the_path_of_the_owners() {
    let files = ["/usr/bin/pnpm", "/mnt/nexus/app/package.json"];
    tracked("", &files).preset("").has(&["bind ~/.local/share/pnpm/store from ~/.cache/nexus/..."]);
    case(Kind::Volume, "", &files)
        .preset("")
        .has(&["mkdir /mnt/nexus/.pnpm-store", "view read /mnt/nexus/.pnpm-store"]);
    case(Kind::Volume, "", &files[..1]).preset("").has(&["!mkdir..."]);
}

#[test]
fn what_cannot_work_in_a_tracked_directory_is_named() {
    tracked("", &["~/app/db/a-shm"]).has(&["warning ~/app/db/a-shm is the shared memory..."]);
    tracked("", &["~/app/node_modules/s="]).has(&["!warning..."]);
    tracked("--plain db", &["~/app/db/s="]).has(&[
        "bind ~/app/db from ~/app/db",
        "warning with --plain, nothing...",
        "!warning ~...",
    ]);
    tracked("--plain .", &[]).has(&["error --plain takes a path below a tracked directory..."]);
    tracked("--context m.toml", &[]).has(&["error --context reads a volume..."]);
    case(Kind::Volume, "--context m.toml", &[]).has(&["env NEXUS_CONTEXT=..."]);
    let mut case = tracked("--without-landlock", &[]);
    case.machine.mount_points.push("/home/me/app/disk".into());
    case.machine.is_root = true;
    case.machine.has_landlock = false;
    case.has(&[
        "warning ~/app/disk is a mount point...",
        "warning ~/app belongs to user 1000...",
        "warning running without...",
    ]);
}

#[test]
fn a_base_url_counts_only_if_no_run_could_have_written_it() {
    let preset = "allow_host = ['@npm']\nbase_urls = ['URL', '~/a.jsonc#p.*.url', '~/b.toml#p.*.url']";
    let check = |flags, files: &[&str], fact| tracked(flags, files).preset(preset).has(&[fact]);
    let npmrc = "~/.npmrc: ;registry=https://old.test\nregistry = 'http://a.test/'";
    check("--env URL=https://me:secret@A.test:8443/v1", &[], "hosts [@npm a.test:8443]");
    check("--env URL=http://[::1]:11434", &[], "local 11434");
    check("--env URL=https://*.test", &[], "hosts [@npm]");
    check("", &["~/a.jsonc: // \"\n{\"p\":{/**/\"x\":{\"url\":\"https://a.test\",}}}"], "hosts [@npm a.test:443]");
    check("", &["~/b.toml: [p.x]\nurl = 'https://a.test'"], "hosts [@npm a.test:443]");
    let mut with_variables = tracked("", &[]).preset(preset);
    with_variables.machine.env.insert("NPM_CONFIG_REGISTRY".into(), "https://a.test".into());
    with_variables.machine.env.insert("URL".into(), "https://withheld.test".into());
    with_variables.has(&["hosts [@npm a.test:443]"]);
    check("", &[npmrc], "hosts [@npm a.test:80]");
    check("--no-network --env URL=https://a.test", &[], "hosts []");
    check("--open-network --env URL=https://a.test", &[], "!hosts...");
    check("--write ~/.npmrc", &[npmrc], "hosts [@npm]");
    check("", &["~/.npmrc -> ~/app/.npmrc", "~/app/.npmrc: registry=https://a.test"], "hosts [@npm]");
}

#[test]
fn a_run_only_narrows_what_its_daemon_says() {
    let mut case = tracked("--open-network --pids 100", &[]).preset("allow_host = ['a.example']");
    let of_agent = Rules::parse(&TomlFile("allow_host = ['b.example']\npids = 10".into()), &[]).unwrap();
    case.answers.inherited.push(of_agent.contained());
    case.answers.private_paths.push("/data".into());
    case.has(&["hosts [b.example]", "!hosts [a.example]", "pids 10", "host hide /data"]);
}
