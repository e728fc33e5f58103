//! Tables of the hook that a preset adds for prompts, and of when it turns on `--acp`.

use super::*;

const IN_A_COPY: &str = "copy = ['~/.a/s.json']\nprompt_hook = { event = 'E', file = '~/.a/s.json' }";
const IN_THE_SYSTEM: &str = "prompt_hook = { event = 'E', file = '/etc/a/s.toml' }";

fn plan(preset: &'static str, flags: &'static str, files: &[&str]) -> Plan {
    let mut case = tracked(flags, files).preset(preset);
    case.machine.program = Some("/usr/bin/nexus-fuse".into());
    case.plan().unwrap()
}

/// The files that have the hook.
fn settings(plan: &Plan) -> String {
    let files = plan.sandbox.copies.iter().chain(&plan.sandbox.added_files);
    files.map(|file| String::from_utf8_lossy(&file.content)).filter(|text| text.contains("nexus-prompt")).collect()
}

#[test]
fn the_hook_joins_those_in_the_file() {
    for (preset, file) in [
        (IN_A_COPY, "~/.a/s.json: \u{feff}// comment\r\n{\"hooks\": {\"E\": [{\"own\": 1},]}}"),
        (IN_THE_SYSTEM, "/etc/a/s.toml: [[hooks.E]]\nown = 1"),
    ] {
        assert!(settings(&plan(preset, "", &[file])).contains("own"), "{file}");
        assert!(!settings(&plan(preset, "", &[])).is_empty());
    }
}

#[test]
fn a_file_that_cannot_take_the_hook_is_left_alone_with_a_warning() {
    for (preset, flags, file, reason) in [
        (IN_A_COPY, "--write ~/.a", "~/.a/s.json: {}", "the run gets yours"),
        (IN_A_COPY, "--read ~/.a", "~/.a/s.json: {}", "the run gets yours"),
        ("keep = ['~/s']\nprompt_hook = { event = 'E', file = '~/s' }", "", "~/s: {}", "the run gets yours"),
        (IN_A_COPY, "", "~/.a/s.json: {", "cannot read"),
        (IN_A_COPY, "", "~/.a/s.json: {\"hooks\": 1}", "cannot read"),
        (IN_THE_SYSTEM, "--hide /etc/a", "/etc/a/s.toml: key = 1", "hidden"),
    ] {
        let plan = plan(preset, flags, &[file]);
        assert!(plan.prompts.is_none() && settings(&plan).is_empty(), "{flags} {file}");
        assert!(plan.warnings.0.iter().any(|warning| warning.contains(reason)), "{:?}", plan.warnings.0);
    }
}

#[test]
fn the_option_is_used_unless_the_user_gives_it() {
    let free = plan("command = ['a']\nprompt_hook = { event = 'E', option = '-s', file = '~/s' }", "", &[]);
    assert!(free.sandbox.command[1] == "-s" && free.run.command == "a" && settings(&free).is_empty());
    let taken = plan("command = ['a', '-s=x']\nprompt_hook = { event = 'E', option = '-s', file = '~/s' }", "", &[]);
    assert!(taken.sandbox.command.len() == 2 && !settings(&taken).is_empty());
}

#[test]
fn acp_is_recognised_by_a_word_of_the_command() {
    let file = TomlFile("acp_words = ['--acp', 'acp', 'a-acp']\nprompt_arguments = ['run']".into());
    let settings = Preset::parse(&file, &machine(&[])).unwrap().settings;
    let speaks = |line: &str| {
        settings.acp_words().needs_filter(
            &line.split(' ').map(OsString::from).collect::<Vec<_>>(),
            None,
            &mut Vec::new(),
        )
    };
    for line in ["a -m x --acp", "a --acp=true", "a acp", "/bin/a-acp", "npx -y @scope/a-acp@1.2"] {
        assert!(speaks(line), "{line}");
    }
    for line in ["a", "a --acp=false", "a src/acp", "a run fix acp"] {
        assert!(!speaks(line), "{line}");
    }
}
