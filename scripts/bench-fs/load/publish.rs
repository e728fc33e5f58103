//! Prints and writes the results: facts about the run, tables and JSON.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use nexus_bench::{Context, Failure, MAX_MEMORY_MIB, Report, Role, Table};
use serde_json::Value;

use crate::Run;
use crate::machine;
use crate::subject::Subject;
use crate::subject::peers;

impl Run {
    /// Facts about the machine, the command and the subjects.
    pub fn facts(
        &self,
        report: &Report,
        subjects: &[Subject],
        directory: &Path,
        runs: usize,
        load: Option<f64>,
        failed: Vec<String>,
    ) -> Vec<(String, String)> {
        let has_nexus = report.subjects.iter().any(|subject| subject.role == Role::Nexus);
        let program = self.nexus_program().ok().filter(|_| has_nexus);
        let mut facts: Vec<(String, String)> = machine::facts(directory, program.as_deref())
            .into_iter()
            .map(|(what, fact)| (what.to_owned(), fact))
            .collect();
        let arguments: Vec<String> = std::env::args().skip(2).collect();
        facts.push(("command".to_owned(), format!("`scripts/bench {}`", arguments.join(" "))));
        let seed = self.seed;
        facts.push(("runs".to_owned(), format!("{runs}, medians ± half the range, seed {seed}")));
        if let Some(load) = load {
            // Background load is the most likely cause of odd results.
            facts.push(("load before".to_owned(), format!("{load:.2}")));
        }
        let columns = report.subjects.iter().map(|column| column.name.as_str());
        facts.extend(peers::versions(columns));
        for (i, subject) in subjects.iter().enumerate() {
            let column = &subject.column;
            if let Some(usage) = subject.usage() {
                let peak = usage.peak_rss_kib as f64 / 1024.0;
                let cpu = usage.cpu.as_secs_f64();
                let mut fact = format!("peak memory {peak:.0} MiB, processor time {cpu:.1} s");
                if !column.transport.is_empty() {
                    let _ = write!(fact, ", requests over {}", column.transport);
                }
                facts.push((format!("daemon of {}", column.name), fact));
                if column.role == Role::Nexus {
                    let met = if peak <= MAX_MEMORY_MIB { "met" } else { "not met" };
                    let (good, judged) = report.score(i);
                    let fact = format!("{good} of {judged} met; memory ≤{MAX_MEMORY_MIB:.0} MiB {met}");
                    facts.push((format!("bars of {}", column.name), fact));
                }
            }
        }
        facts.extend(failed.into_iter().map(|failure| ("failed".to_owned(), failure)));
        facts
    }

    /// Prints the facts and tables, and writes the files that the options name.
    pub fn publish(&self, report: &Report, facts: &[(String, String)]) -> Result<(), Failure> {
        let mut tables = vec![(None, report.main())];
        tables.extend(report.peers().map(|peers| (Some("Against peers"), peers)));
        self.write(facts, &tables, &nexus_bench::json(report, facts))
    }

    /// Prints the facts and the tables of each titled report, and writes the files that the options name.
    pub fn publish_tables(&self, reports: &[(String, Report)], facts: &[(String, String)]) -> Result<(), Failure> {
        let mut tables = Vec::new();
        for (title, report) in reports {
            tables.push((Some(title.as_str()), report.main()));
            let shows_peers = self.remote.is_some()
                || self.services.is_some()
                || self.tracked.is_some()
                || self.eventual
                || self.zone_store.is_some();
            tables.extend(report.peers().filter(|_| shows_peers).map(|peers| (Some("Against peers"), peers)));
        }
        self.write(facts, &tables, &nexus_bench::json_of_tables(reports, facts))
    }

    fn write(&self, facts: &[(String, String)], tables: &[(Option<&str>, Table)], json: &Value) -> Result<(), Failure> {
        let mut markdown = String::new();
        for (what, fact) in facts {
            println!("{what}: {fact}");
            let _ = writeln!(markdown, "- {what}: {}", fact.trim_end().replace('\n', " "));
        }
        println!("\nRatios compare times: 2.00 takes twice as long.\n");
        for (title, table) in tables {
            if let Some(title) = title {
                println!("{title}:\n");
                let _ = write!(markdown, "\n### {title}\n");
            }
            println!("{}", table.text());
            let _ = write!(markdown, "\n{}", table.markdown());
        }
        for (path, text) in [(&self.markdown, markdown), (&self.json, format!("{json:#}\n"))] {
            if let Some(path) = path {
                fs::write(path, text).during(|| format!("writing {}", path.display()))?;
            }
        }
        Ok(())
    }
}
