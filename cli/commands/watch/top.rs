//! `nexus-fuse top`: shows the busiest operations, processes, agents and paths.

use std::io::IsTerminal;

use clap::Args;
use nexus::config::input;
use nexus_control::{Load, Reply, Request, TopOrder, TopReport, calls};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::monitor::watch::{INTERVALS_MS, ROWS};

use super::stream::{json_line, latency, watch};
use crate::args::VolumeSelector;
use crate::exit::CommandResult;
use crate::output::{Format, count, size};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse top /mnt/nexus                       # until interrupted
  nexus-fuse top --sort time                      # where the daemon spends its time
  nexus-fuse top --interval 10s --count 1 --json

Covers all mounts of the volume. On a terminal, each report replaces the last; otherwise they follow
each other, with --json one on each line. What Linux answers from its caches never reaches the
daemon.";

/// Moves the cursor to the top left corner, and erases the screen from there.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
/// The lines of a report besides the rows of its tables.
const OTHER_LINES: usize = 12;
/// The width of the figures in a row, with the space after them.
const FIGURES_WIDTH: usize = 55;

/// Show live throughput and latency by operation, process, agent and path
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// The time that each report covers, 100ms to 1h
    #[arg(short, long, value_name = "DURATION", default_value = "1s", value_parser = interval_ms)]
    interval: u64,
    /// What decides the order of the rows: requests, bytes or time
    #[arg(long, value_name = "ORDER", default_value = "requests")]
    sort: TopOrder,
    /// The most rows in each table, up to 1000
    #[arg(long, value_name = "N", default_value = "10", value_parser = clap::value_parser!(u64).range(ROWS))]
    rows: u64,
    /// Exit after this many reports
    #[arg(short = 'n', long, value_name = "N", value_parser = input::count)]
    count: Option<u64>,
    #[command(flatten)]
    format: Format,
}

fn interval_ms(text: &str) -> CodedResult<u64> {
    let interval = u64::try_from(input::duration(text).or_code(ErrorCode::InvalidInput)?.as_millis())
        .ok()
        .filter(|ms| INTERVALS_MS.contains(ms));
    interval.ok_or_else(|| error!(InvalidInput, "invalid interval {text:?}: expected between 100ms and 1h"))
}

/// Runs the command.
pub(crate) fn run(args: &TopArgs) -> CommandResult {
    let mut left = args.count.unwrap_or(u64::MAX);
    watch(&args.volume, &Request::Top { interval_ms: args.interval, rows: args.rows, order: args.sort }, |part| {
        let report = match part {
            Reply::Top { report } => report,
            Reply::Done => return Ok((String::new(), left == 0)),
            other => return Err(calls::unexpected(&other)),
        };
        left = left.saturating_sub(1);
        let text = match screen_size() {
            _ if args.format.json => json_line(&report)?,
            Some((width, height)) => CLEAR_SCREEN.to_owned() + &render(&report, width, height),
            None => render(&report, usize::MAX, usize::MAX) + "\n",
        };
        Ok((text, left == 0))
    })
}

/// The columns and lines of the terminal, if the output is one.
fn screen_size() -> Option<(usize, usize)> {
    let out = Some(std::io::stdout()).filter(IsTerminal::is_terminal)?;
    let size = rustix::termios::tcgetwinsize(out).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0)?;
    Some((size.ws_col.into(), size.ws_row.into()))
}

fn render(report: &TopReport, width: usize, height: usize) -> String {
    let per_second = |amount: u64| (amount as f64 * 1e6 / report.interval_us.max(1) as f64).round() as u64;
    let row = |[requests, errors, read, written, mean, max]: [&str; 6], name: &str| {
        let name = fit(&printable(name).to_string(), width.saturating_sub(FIGURES_WIDTH));
        format!("{requests:>7} {errors:>6} {read:>10} {written:>10} {mean:>7} {max:>7}   {name}\n")
    };
    let figures = |load: &Load, name: &str| {
        let cells = [
            format!("{:.1}", load.requests as f64 * 1e6 / report.interval_us.max(1) as f64),
            load.errors.to_string(),
            size(per_second(load.read_bytes)),
            size(per_second(load.written_bytes)),
            latency(load.total_ns / load.requests.max(1)),
            latency(load.max_ns),
        ];
        row(cells.each_ref().map(|cell| cell.trim_end_matches(".0")), name)
    };
    let heading = |name| row(["REQ/S", "ERRORS", "READ/S", "WRITE/S", "MEAN", "MAX"], name);

    let in_flight: Vec<_> = report.in_flight.iter().map(|(name, count)| format!("{count} {name}")).collect();
    let in_flight = if in_flight.is_empty() { "none".to_owned() } else { in_flight.join(", ") };
    let lost = if report.lost > 0 { format!("; {} not counted", count(report.lost, "request")) } else { String::new() };
    let mut text =
        format!("In flight: {}{lost}\n", printable(&in_flight)) + &heading("") + &figures(&report.total, "total");
    let tables = [
        ("OPERATION", &report.operations),
        ("PROCESS", &report.processes),
        ("AGENT", &report.agents),
        ("PATH", &report.paths),
    ];
    // The tables share the screen equally, except that a short one leaves its share to the others.
    let needed = |limit: &usize| tables.iter().map(|(_, rows)| rows.len().min(*limit)).sum::<usize>() + OTHER_LINES;
    let longest = tables.iter().map(|(_, rows)| rows.len()).max().unwrap_or(0);
    let limit = (1..=longest).take_while(|limit| needed(limit) <= height).last().unwrap_or(1);
    for (name, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        text += &format!("\n{}", heading(name));
        text.extend(rows.iter().take(limit).map(|row| figures(&row.load, &row.name)));
    }
    text
}

/// Cuts off the start of a name that has more than `width` characters.
fn fit(name: &str, width: usize) -> String {
    match name.chars().count().saturating_sub(width.max(12)) {
        0 => name.to_owned(),
        excess => "...".chars().chain(name.chars().skip(excess + 3)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nexus_control::TopRow;

    #[test]
    fn a_report_shows_rates_and_fits_the_screen() {
        let load = Load { requests: 50, errors: 3, total_ns: 100_000_000, max_ns: 1_500_000_000, ..Load::default() };
        let rows = vec![TopRow { name: "long/".repeat(40) + "end", load }; 10];
        let report = TopReport {
            interval_us: 500_000,
            lost: 2,
            operations: rows.clone(),
            processes: rows.clone(),
            agents: rows[..1].to_vec(),
            paths: rows,
            ..TopReport::default()
        };
        let text = render(&report, 80, 25);
        assert!(text.starts_with("In flight: none; 2 requests not counted\n"), "{text}");
        assert_eq!((text.lines().count(), text.lines().map(str::len).max()), (24, Some(80)), "{text}");
        let words: Vec<_> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(
            [words[0], words[1], words[words.len() - 3], words[words.len() - 2]],
            ["100", "3", "2.0ms", "1.50s"]
        );
        assert_eq!(render(&report, usize::MAX, usize::MAX).matches("/end\n").count(), 31);
    }
}
