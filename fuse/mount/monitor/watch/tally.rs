//! Adds up the requests of one interval of `top`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use crate::monitor::counters::COUNTERS;
use nexus_control::{Load, TopOrder, TopReport, TopRow, TracedRequest};

/// The most names in one table. The requests of further ones are added up under [`OTHERS`].
const MAX_NAMES: usize = 20_000;
const OTHERS: &str = "(others)";

#[derive(Default)]
pub(super) struct Tally {
    lost: u64,
    total: Load,
    operations: Table,
    processes: Table,
    agents: Table,
    paths: Table,
}

impl Tally {
    pub(super) fn add(&mut self, requests: &[TracedRequest], lost: u64) {
        self.lost += lost;
        for request in requests {
            count(&mut self.total, request);
            self.operations.add(&request.operation, request);
            self.processes.add(&format!("{}[{}]", request.process, request.pid), request);
            self.agents.add(&request.agent, request);
            self.paths.add(&request.path, request);
        }
    }

    pub(super) fn into_report(self, interval: Duration, rows: usize, order: TopOrder) -> TopReport {
        let in_flight = COUNTERS.read().into_iter().map(|(name, counters)| (name, counters.in_flight));
        TopReport {
            interval_us: interval.as_micros() as u64,
            lost: self.lost,
            in_flight: in_flight.filter(|(_, count)| *count > 0).collect(),
            total: self.total,
            operations: self.operations.busiest(rows, order),
            processes: self.processes.busiest(rows, order),
            agents: self.agents.busiest(rows, order),
            paths: self.paths.busiest(rows, order),
        }
    }
}

#[derive(Default)]
struct Table(HashMap<String, Load>);

impl Table {
    fn add(&mut self, name: &str, request: &TracedRequest) {
        if let Some(load) = self.0.get_mut(name) {
            return count(load, request);
        }
        let name = if self.0.len() < MAX_NAMES { name } else { OTHERS };
        count(self.0.entry(name.to_owned()).or_default(), request);
    }

    fn busiest(self, rows: usize, order: TopOrder) -> Vec<TopRow> {
        let weight = |load: &Load| match order {
            TopOrder::Requests => Reverse(load.requests),
            TopOrder::Bytes => Reverse(load.read_bytes + load.written_bytes),
            TopOrder::Time => Reverse(load.total_ns),
        };
        let mut all: Vec<_> = self.0.into_iter().map(|(name, load)| TopRow { name, load }).collect();
        all.sort_unstable_by(|one, other| (weight(&one.load), &one.name).cmp(&(weight(&other.load), &other.name)));
        all.truncate(rows);
        all
    }
}

fn count(load: &mut Load, request: &TracedRequest) {
    load.requests += 1;
    load.errors += u64::from(request.has_failed());
    *(if request.operation == "read" { &mut load.read_bytes } else { &mut load.written_bytes }) += request.bytes;
    load.total_ns += request.duration_ns;
    load.max_ns = load.max_ns.max(request.duration_ns);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn request(operation: &str, path: &str, bytes: u64, duration_ns: u64) -> TracedRequest {
        let fields = json!({
            "time_us": 0, "pid": 7, "process": "cp", "uid": 0, "agent": "owner",
            "operation": operation, "path": path, "bytes": bytes, "duration_ns": duration_ns,
        });
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn each_order_puts_its_busiest_row_first() {
        let (often, large) = (request("read", "often", 1, 1), request("write", "large", 100, 2));
        let requests = [often.clone(), often, large, request("fsync", "slow", 0, 50)];
        for (order, first) in [(TopOrder::Requests, "often"), (TopOrder::Bytes, "large"), (TopOrder::Time, "slow")] {
            let mut tally = Tally::default();
            tally.add(&requests, 3);
            let report = tally.into_report(Duration::from_secs(1), 1, order);
            assert_eq!(report.paths.iter().map(|row| &*row.name).collect::<Vec<_>>(), [first]);
            let load = Load { requests: 4, errors: 0, read_bytes: 2, written_bytes: 100, total_ns: 54, max_ns: 50 };
            assert_eq!(report.processes, [TopRow { name: "cp[7]".to_owned(), load }]);
            assert_eq!((report.total, report.lost), (load, 3));
        }
    }

    #[test]
    fn a_table_is_bounded_and_still_counts_every_request() {
        let (mut table, request) = (Table::default(), request("read", "", 0, 0));
        (0..MAX_NAMES + 5).for_each(|number| table.add(&number.to_string(), &request));
        assert_eq!((table.0.len(), table.0[OTHERS].requests), (MAX_NAMES + 1, 5));
    }
}
