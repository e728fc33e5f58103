//! Lists subcommands under headings in `--help`, which clap cannot do by itself.

use std::fmt::Write;

use clap::Subcommand;
use clap::builder::Styles;

/// Headings, each with the names of its subcommands.
pub type Groups = &'static [(&'static str, &'static [&'static str])];

/// Builds a clap help template that lists the subcommands of `S` in groups.
pub fn grouped<S: Subcommand>(groups: Groups) -> String {
    let parent = S::augment_subcommands(clap::Command::new(""));
    let width = parent.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| parent.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
    }
    template + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}
