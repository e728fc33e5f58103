//! The elements that pages share. The templates escape every value, and nothing in the dashboard bypasses that.

use std::ffi::OsStr;

use maud::{Html, Output, ToHtml, html};
use nexus_kernel::util::date;
use nexus_kernel::util::text::{Printable, printable};

/// The most rows of a table.
const MAX_ROWS: usize = 500;

/// The cells of a table row, from anything that can be rendered.
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { [$(maud::ToHtml::to_html(&$cell)),*] };
}
pub(super) use cells;

/// The colour of a badge or note.
#[derive(Clone, Copy)]
pub(crate) enum Tone {
    Plain,
    Good,
    Warning,
    Bad,
}

impl ToHtml for Tone {
    fn append_html_to(&self, class: &mut Output) {
        class.push(match self {
            Tone::Plain => "plain",
            Tone::Good => "good",
            Tone::Warning => "warning",
            Tone::Bad => "bad",
        });
    }
}

/// A name or message, with its control characters and invalid UTF-8 made visible.
pub(crate) fn text(name: &(impl AsRef<OsStr> + ?Sized)) -> String {
    printable(name).to_string()
}

/// Like [`text`], for a line of content, which keeps its tabs.
pub(crate) fn line(bytes: &[u8]) -> String {
    bytes.split(|byte| *byte == b'\t').map(|field| Printable(field).to_string()).collect::<Vec<_>>().join("\t")
}

pub(crate) fn code(name: &(impl AsRef<OsStr> + ?Sized)) -> Html {
    html! { code { (text(name)) } }
}

pub(crate) fn badge(tone: Tone, keyword: impl ToString) -> Html {
    html! { span.badge.(tone) { (keyword.to_string().replace('_', " ")) } }
}

/// A message, with the commands that it quotes in backticks set as code.
pub(crate) fn note(tone: Tone, message: &str) -> Html {
    let (mut rest, mut parts) = (message, Vec::new());
    while let Some((before, after)) = rest.split_once("`nexus-fuse ")
        && let Some((arguments, after)) = after.split_once('`')
    {
        parts.push(html! { (text(before)) code { "nexus-fuse " (text(arguments)) } });
        rest = after;
    }
    html! { p.note.(tone) { @for part in parts { (part) } (text(rest)) } }
}

/// A time in seconds since 1970. The script converts it to the browser's time zone.
pub(crate) fn time(sec: i64) -> Html {
    let utc = date::rfc3339(sec);
    html! { time datetime=(utc) { (utc) } }
}

/// The name of a page or action, with its arguments.
pub(crate) fn address(name: &str, query: &[(&str, &str)]) -> String {
    format!("{name}?{}", serde_urlencoded::to_string(query).unwrap_or_default())
}

pub(crate) fn link(page: &str, query: &[(&str, &str)]) -> String {
    format!("#/{}", address(page, query))
}

/// A button that asks for confirmation, and then posts to the [`address`] of an action.
pub(crate) fn button(class: &str, label: &str, action: &str, question: &str) -> Html {
    html! { button.(class) type="button" data-action=(action) data-confirm=(text(question)) { (label) } }
}

pub(crate) fn heading(title: &str, summary: impl ToHtml) -> Html {
    html! { hgroup { h1 tabindex="-1" { (text(title)) } p { (summary) } } }
}

pub(crate) fn card(title: &str, content: Html) -> Html {
    html! { section.card { h2 { (text(title)) } (content) } }
}

/// Says why there is nothing to show, and which command changes that, if any does.
pub(crate) fn empty(explanation: &str, command: Option<&str>) -> Html {
    html! { div.empty { p { (explanation) } @if let Some(command) = command { code { "nexus-fuse " (command) } } } }
}

pub(crate) fn facts<const N: usize>(labels: [&str; N], values: [Html; N]) -> Html {
    html! { dl.facts { @for (label, value) in labels.iter().zip(values) { div { dt { (label) } dd { (value) } } } } }
}

/// A table, or `None` if it has no rows. On a narrow screen, each cell shows its own label.
pub(crate) fn table<const N: usize>(labels: [&str; N], rows: impl ExactSizeIterator<Item = [Html; N]>) -> Option<Html> {
    let total = rows.len();
    (total > 0).then(|| {
        html! {
            table.list {
                thead { tr { @for label in labels { th scope="col" { (label) } } } }
                tbody {
                    @for row in rows.take(MAX_ROWS) {
                        tr { @for (label, cell) in labels.iter().zip(row) { td data-label=(label) { span { (cell) } } } }
                    }
                }
            }
            @if total > MAX_ROWS { p.hint { "Showing " (MAX_ROWS) " of " (total) ". The command line lists all." } }
        }
    })
}
