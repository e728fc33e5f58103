//! Lays out the help: subcommands under headings, which clap cannot do by itself, and prose that fits any width.

use std::fmt::Write;

use clap::Command;
use clap::builder::Styles;
use rustix::termios::tcgetwinsize;

/// Headings, each with the names of its subcommands.
pub(crate) type Groups = &'static [(&'static str, &'static [&'static str])];

/// Makes a command's help list the subcommands of `groups`, and no others.
pub(crate) fn grouped(parent: Command, groups: Groups, columns: usize) -> Command {
    let width = groups.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| parent.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let about = hanging(&about, width + 4, columns);
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
    }
    parent.help_template(template + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}"))
}

/// Makes a command's help list only `flags`, in that order.
pub(crate) fn shortened(command: Command, flags: &[&str]) -> Command {
    command.mut_args(|arg| match flags.iter().position(|flag| arg.get_long() == Some(flag)) {
        Some(position) => arg.help_heading(None).display_order(position),
        None if arg.is_positional() => arg,
        None => arg.hide(true),
    })
}

/// The width that clap would choose.
pub(crate) fn columns() -> usize {
    let sizes = [tcgetwinsize(std::io::stdout()), tcgetwinsize(std::io::stderr()), tcgetwinsize(std::io::stdin())];
    let of_terminal = sizes.into_iter().flatten().map(|size| usize::from(size.ws_col)).find(|columns| *columns > 0);
    of_terminal.or_else(|| std::env::var("COLUMNS").ok()?.parse().ok()).unwrap_or(100)
}

/// Wraps text that starts at the column `indent`.
fn hanging(text: &str, indent: usize, columns: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if indent + line.len() + word.len() < columns => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join(&format!("\n{:indent$}", ""))
}

/// Joins the lines of each paragraph that follows the options, in all subcommands too. clap breaks each line of the source
/// by itself, which would leave the last words of a long one on a line of their own.
pub(crate) fn reflowed(mut command: Command) -> Command {
    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        command = command.after_help(join_lines(&text));
    }
    if let Some(text) = command.get_after_long_help().map(ToString::to_string) {
        command = command.after_long_help(join_lines(&text));
    }
    command.mut_subcommands(reflowed)
}

/// Indented lines are examples or tables, and stay as they are.
fn join_lines(text: &str) -> String {
    let mut joined = String::new();
    let mut follows_prose = false;
    for line in text.lines() {
        let is_prose = !line.is_empty() && !line.starts_with(' ');
        if !joined.is_empty() {
            joined.push(if is_prose && follows_prose { ' ' } else { '\n' });
        }
        joined += line;
        follows_prose = is_prose;
    }
    joined
}
