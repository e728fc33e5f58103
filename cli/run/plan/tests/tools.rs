//! Tables of the toolchains and settings that a preset brings.

use nexus_control::PrivateFolder;

use super::*;

/// A run with a preset, whose user has these further variables.
fn with(variables: &str, flags: &'static str, files: &[&str]) -> Case {
    let mut case = tracked(flags, files).preset("");
    for (name, value) in variables.split(' ').filter_map(|variable| variable.split_once('=')) {
        case.machine.env.insert(name.into(), value.replace('~', HOME).into());
    }
    case
}

#[test]
fn installations_are_derived_from_path_links_interpreters_and_variables() {
    with("PATH=~/.rbenv/shims RBENV_VERSION=3", "", &["~/.rbenv/shims/", "~/.rbenv/versions/", "~/.rbenv/login"])
        .has(&["overlay ~/.rbenv/versions", "env RBENV_VERSION=3", "!host show ~/.rbenv", "!host show ~/.rbenv/login"]);
    with("PATH=~/c/condabin", "", &["~/c/condabin/", "~/c/conda-meta/", "~/c/envs/a/.condarc: token: X", "~/c/.env"])
        .has(&["overlay ~/c", "!overlay ~/c/...", "copy ~/c/envs/a/.condarc: ", "host hide ~/c/.env"]);
    with("PATH=~/.t/bin", "", &["~/.t -> /mnt/nexus/t", "/mnt/nexus/t/bin/"]).has(&["overlay /mnt/nexus/t/bin"]);
    with("JDK_HOME=~/j", "", &["~/j/bin/", "~/j/lib/jvm.cfg"]).has(&["overlay ~/j", "env JDK_HOME=~/j"]);
    with("PATH=~/bin", "", &["~/bin/zig -> ~/zig-0.1/zig", "~/zig-0.1/zig"]).has(&["overlay ~/zig-0.1"]);
    with("PATH=~/bin", "", &["~/bin/a: #!~/e/bin/python", "~/e/bin/python", "~/e/pyvenv.cfg"]).has(&["overlay ~/e"]);
    with("PATH=~/.nix-profile/bin", "", &["~/.nix-profile -> /nix/p", "/nix/p/bin/"])
        .has(&["host show ~/.nix-profile/bin", "!overlay..."]);
    with("", "", &["/usr/bin/pdm", "~/.local/share/pdm/venvs/", "~/.other/venvs/"])
        .has(&["overlay ~/.local/share/pdm/venvs", "!host show ~/.other..."]);
}

#[test]
fn shared_folders_and_checkouts_are_never_shown_whole() {
    with(
        "PATH=~/.local/bin:~/.config:~/.cache:~/.ssh",
        "",
        &["~/.local/bin/", "~/.local/pyvenv.cfg", "~/.local/share/", "~/.config/", "~/.cache/", "~/.ssh/"],
    )
    .has(&["!host show ~/.local", "!host show ~/.local/share", "!host show ~/.c...", "!host show ~/.ssh"]);
    with("A_ROOT=~/a-1.0", "", &["~/a-1.0/bin/", "~/a-1.0/.git/"]).has(&["!host show ~/a...", "!env A_ROOT..."]);
}

#[test]
fn nothing_that_a_run_can_write_chooses_a_path() {
    let earlier = format!("~/.cache/nexus/projects/{}/", PrivateFolder::key(&Path::new(HOME).join("old")));
    for project in ["~/app", "~/old"] {
        for planted in [
            "bin -> ~/x/bin",
            "bin/a -> ~/x/bin/python3",
            "bin/a: #!~/x/bin/python3",
            "lib -> ~/x",
            "pyvenv.cfg: home = ~/x/bin",
        ] {
            let files = [&earlier, "~/x/bin/python3", &format!("{project}/bin/"), &format!("{project}/{planted}")];
            with(&format!("PATH={project}/bin"), "", &files).has(&[
                "!host show ~/x...",
                "!overlay ~/x...",
                "!overlay ~/old",
            ]);
        }
    }
    with("", "", &["~/.npmrc -> app/rc", "~/app/rc -> ~/notes", "~/notes"])
        .has(&["!copy...", "warning ~/.npmrc is left..."]);
    with("", "", &["/usr/bin/git", "~/.gitconfig -> app/rc", "~/app/rc: core.hookspath=~/x", "~/x/"])
        .has(&["!host show ~/x"]);
}

#[test]
fn a_flag_wins_over_toolchains_and_settings() {
    for flags in ["--read ~/e", "--write ~/e", "--read-only ~/e"] {
        with("PATH=~/e/bin", flags, &["~/e/bin/", "~/e/pyvenv.cfg"]).has(&["!overlay..."]);
    }
    for flags in ["--read ~/.npmrc", "--hide ~/.npmrc"] {
        with("", flags, &["~/.npmrc: _auth=X"]).has(&["!copy..."]);
    }
    with("GOPROXY=https://X@h", "--env GOPROXY", &[]).has(&["env GOPROXY=https://X@h"]);
}

#[test]
fn settings_lose_credentials_and_under_network_rules_proxies() {
    with("", "", &["~/.npmrc: _auth=X\nproxy=p\na=1"]).has(&["copy ~/.npmrc: proxy=p\na=1"]);
    with("", "--no-network", &["~/.npmrc: proxy=p\na=1"]).has(&["copy ~/.npmrc: a=1"]);
    with("XDG_CONFIG_HOME=/c", "", &["/c/go/env: A=1"]).has(&["copy ~/.config/go/env: A=1", "cover /c"]);
    with("GOPROXY=https://X@h", "", &[]).has(&["env GOPROXY=https://h"]);
    with("", "", &["~/.config/mise/config.toml: [env]\nA='X'"]).has(&["copy ~/.config/mise/config.toml: "]);
    with("", "", &["/usr/bin/git", "~/.gitconfig: user.name=A \"B\"\nurl.git@h:.insteadof=https://h/"])
        .has(&["copy ~/.gitconfig: [user]\n\tname = \"A \\\"B\\\"\"\n"]);
}

#[test]
fn a_secret_is_hidden_also_in_the_project_and_in_a_toolchain() {
    with("", "", &["~/.ssh -> app/keys", "~/app/keys/"]).has(&["view hide ~/app/keys"]);
    with("PATH=~/bin", "", &["~/.ssh/id -> ~/bin/id", "~/bin/id"]).has(&["host hide ~/bin/id"]);
}

#[test]
fn build_variables_pass_unless_they_hold_a_credential_or_would_break_the_build() {
    for variable in ["CC=gcc", "CGO_ENABLED=0", "PYTHONPATH=~/lib", "NODE_OPTIONS=--require=~/app/a.js"] {
        with(variable, "", &["~/lib/", "~/app/a.js"]).has(&[&format!("env {variable}"), "!host show ~/lib"]);
    }
    for variable in [
        "MAVEN_OPTS=-Ddb.password=X",
        "MAVEN_OPTS=-Dlogin=0123456789abcdef0123456789",
        "CMAKE_API_TOKEN=X",
        "GOFLAGS=-x=https://me:X@h",
        "NODE_OPTIONS=--require=~/a.js",
        "DATABASE_URL=db",
    ] {
        let plan = with(variable, "", &["~/a.js"]).plan().unwrap();
        let name = variable.split('=').next().unwrap();
        assert!(plan.left_out.contains_key(name) && !plan.sandbox.env.contains_key(&OsString::from(name)), "{name}");
    }
}
