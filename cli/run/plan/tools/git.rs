//! Gives git the user's settings as they apply in the project, in one file and without credentials.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_sandbox::FileCopy;
use nexus_services::secrets::credentials::Syntax;

use super::access::Access;
use super::packages::{filtered, hosts, read_flag};
use super::{Tools, Variables, Withheld};
use crate::machine::GitSetting;

const GIT: &[&str] = &["git"];
/// The names of the settings that name a file or folder which git needs.
const PATH_NAMES: [&str; 9] = [
    "excludesfile",
    "attributesfile",
    "hookspath",
    "template",
    "templatedir",
    "sslcainfo",
    "sslcapath",
    "allowedsignersfile",
    "ignorerevsfile",
];
const SIGNING_OFF: &str = "'commit.gpgsign=false' 'tag.gpgsign=false'";

pub(super) fn add(access: &Access<'_>, env: &Variables, tools: &mut Tools) {
    let Access { machine, home, .. } = access;
    let path = home.join(".gitconfig");
    // It runs outside the sandbox, so it must not be a program that an earlier command has left.
    let is_safe =
        |git: &PathBuf| machine.is_file(git) && access.follow(git).is_some_and(|git| !access.may_be_planted(&git));
    let Some(git) = machine.search_path().iter().map(|dir| dir.join("git")).find(is_safe) else { return };
    let dir = if machine.is_dir(&access.project) { &access.project } else { Path::new("/") };
    // A broken repository must not cost the user's settings.
    let Some(mut all) = [dir, Path::new("/")].iter().find_map(|dir| machine.host.git_settings(&git, dir)) else {
        tools.warnings.push("git gets none of your settings, because `git config --list --show-scope` fails".into());
        return;
    };
    all.retain(|setting| {
        !setting.is_global || access.follow(&setting.file).is_some() && !access.is_hidden(&setting.file)
    });
    if access.site.remote().is_some() && all.iter().any(|setting| setting.key.starts_with("includeif.")) {
        tools.warnings.push(
            "git gets none of your includeIf settings, since the project is on a server: put those that it needs into its .git/config".into(),
        );
    }
    let mut text = String::new();
    for setting in all.iter().filter(|setting| setting.is_global) {
        text += &passed(setting, access, env, tools).unwrap_or_default();
        add_named_path(setting, access, tools);
    }
    // git asks a helper only when a server wants a login, so an agent learns of the flag just when it needs it.
    if let Some(store) = tools.withheld.iter().find(|one| one.is_store && one.programs == GIT) {
        let advice =
            shell_word(format!("the sandbox hides git's stored logins: `nexus-fuse run {}` shows them", store.flag));
        let helper = format!("!f() {{ test $1 != get || echo {advice} >&2; }}; f");
        text += &format!("[credential]\n\thelper = {}\n", quoted(&helper));
    }
    if access.is_given(&path) {
        add_included_files(&all, access, tools);
        tools.additions.read_if_present.push(path);
    } else {
        tools.additions.copies.push(FileCopy { path, content: text.into_bytes() });
    }
    for path in [".config/git/ignore", ".config/git/attributes"].map(|name| home.join(name)) {
        let source = access.relocated(&path);
        if source != path && !access.is_hidden(&source) && !access.is_given(&path) {
            tools.additions.copies.extend(access.text(&source).map(|text| FileCopy { path, content: text.into() }));
        }
    }
    check_signing(&all, access, env, tools);
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// The text of a setting, as the run gets it.
fn passed(setting: &GitSetting, access: &Access<'_>, env: &Variables, tools: &mut Tools) -> Option<String> {
    let (group, name) = setting.key.rsplit_once('.')?;
    let (section, subsection) = group.split_once('.').unwrap_or((group, ""));
    let header = if section == group { section.to_owned() } else { format!("{section} {}", quoted(subsection)) };
    let text = format!("[{header}]\n\t{name} = {}\n", quoted(&setting.value));
    let is_ssh = subsection.starts_with("ssh://") || subsection.contains('@') && !subsection.contains("://");
    let has_ssh = || env.contains_key(OsStr::new("SSH_AUTH_SOCK")) || access.is_given(&access.home.join(".ssh"));
    match (section, name) {
        ("include" | "includeif", _) => None,
        _ if access.is_given(&setting.file) => Some(text),
        ("credential", "helper") => is_helper_usable(setting, access, tools).then_some(text),
        ("credential", _) => None,
        // Without keys, this would break even the fetch of a public repository.
        ("url", "insteadof") if is_ssh && setting.value.starts_with("http") && !has_ssh() => None,
        _ => Some(filtered(&setting.file, Syntax::Git, text, GIT, access, tools)),
    }
}

/// Whether a credential helper holds no secret itself, and gives only what the user has granted.
fn is_helper_usable(setting: &GitSetting, access: &Access<'_>, tools: &mut Tools) -> bool {
    let words: Vec<_> = setting.value.split([' ', '=']).collect();
    let files = match words.as_slice() {
        ["store"] => vec![access.home.join(".git-credentials"), access.home.join(".config/git/credentials")],
        ["store", "--file", file] => Vec::from_iter(named_path(setting, file, access)),
        // gh and glab take a token from a variable.
        [_, "auth", "git-credential"] => return !setting.key.contains('@'),
        _ => return false,
    };
    for file in files.iter().filter(|file| !access.is_given(file)) {
        if let Some(text) = access.text(file) {
            tools.withheld.push(Withheld { flag: read_flag(file), hosts: hosts(&text), programs: GIT, is_store: true });
        }
    }
    files.iter().any(|file| access.is_given(file))
}

/// A path in a setting, unless a run can have written it.
fn named_path(setting: &GitSetting, typed: &str, access: &Access<'_>) -> Option<PathBuf> {
    if !setting.is_global || access.is_writable(&access.follow(&setting.file)?) {
        return None;
    }
    let typed = typed.strip_prefix(":(optional)").unwrap_or(typed);
    access.machine.host.expand(typed.as_ref()).ok().filter(|path| access.follow(path).is_some())
}

fn add_named_path(setting: &GitSetting, access: &Access<'_>, tools: &mut Tools) {
    let name = setting.key.rsplit('.').next().unwrap_or_default();
    let is_path = PATH_NAMES.contains(&name);
    // Filters, drivers and aliases start with a program.
    let program = setting.value.trim_start_matches('!').split(' ').next().unwrap_or_default();
    let is_command = ["filter.", "diff.", "merge.", "alias."].iter().any(|section| setting.key.starts_with(section));
    if (is_path || is_command)
        && let Some(path) = named_path(setting, if is_path { &setting.value } else { program }, access)
        && access.showable(&path).is_some()
        && (is_path || access.machine.is_file(&path))
    {
        tools.additions.read_if_present.push(path);
    }
}

/// The user's real `~/.gitconfig` looks for its includes at their own paths.
fn add_included_files(all: &[GitSetting], access: &Access<'_>, tools: &mut Tools) {
    let files: BTreeSet<_> = all.iter().filter(|setting| setting.is_global).map(|setting| &setting.file).collect();
    for file in files.into_iter().filter(|file| !access.is_given(file)) {
        if let Some(text) = access.text(file) {
            let content = filtered(file, Syntax::Git, text, GIT, access, tools).into_bytes();
            tools.additions.copies.push(FileCopy { path: file.clone(), content });
        }
    }
}

/// Signing stays on without its key, because an unsigned commit would look like a success.
fn check_signing(all: &[GitSetting], access: &Access<'_>, env: &Variables, tools: &mut Tools) {
    let last = |key: &str| all.iter().rfind(|setting| setting.key == key);
    let is_on = |setting: &&GitSetting| ["true", "yes", "on", "1"].contains(&setting.value.to_lowercase().as_str());
    let Some(switch) = ["commit.gpgsign", "tag.gpgsign"].into_iter().filter_map(last).find(is_on) else { return };
    let parameters = env.get(OsStr::new("GIT_CONFIG_PARAMETERS"));
    if parameters.is_some_and(|text| text.to_string_lossy().contains("gpgsign=false")) {
        return;
    }
    let mut flag = None;
    if last("gpg.format").is_some_and(|format| format.value == "ssh") {
        let mut key = last("user.signingkey").and_then(|setting| named_path(setting, &setting.value, access));
        if let Some(public) = key.take_if(|key| key.extension().is_some_and(|end| end == "pub")) {
            key = Some(public.with_extension("")).filter(|key| access.machine.is_file(key));
            tools.additions.read_if_present.push(public);
        }
        if env.contains_key(OsStr::new("SSH_AUTH_SOCK")) || key.as_ref().is_some_and(|key| access.is_given(key)) {
            return;
        }
        if let Some(key) = key {
            flag = Some(read_flag(&key));
        } else if let Some(socket) = access.machine.path_variable("SSH_AUTH_SOCK") {
            flag = Some(format!("--env SSH_AUTH_SOCK --write {}", shell_word(socket)));
        }
    } else {
        let relocated = access.machine.path_variable("GNUPGHOME");
        let variable = if relocated.is_some() { "--env GNUPGHOME " } else { "" };
        let keys = relocated.unwrap_or_else(|| access.home.join(".gnupg"));
        if access.is_given(&keys) {
            return;
        }
        flag = Some(format!("{variable}--write {}", shell_word(keys)));
    }
    let mut line = format!("git cannot sign without your key, and will fail where {} applies: ", switch.key);
    // A repository's own setting is no reason to advise handing over a key.
    if let Some(flag) = flag
        && switch.is_global
    {
        line += &format!("{flag} would give the command that key, and ");
    }
    tools.warnings.push(format!("{line}--env GIT_CONFIG_PARAMETERS=\"{SIGNING_OFF}\" turns signing off"));
}
