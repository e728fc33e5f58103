//! Reads the changes of one directory backwards from a point in time.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use sea_query::{ExprTrait, Order};

use super::EventLog;
use super::chain::Stored;
use crate::db::column;
use crate::error::Result;
use crate::util::hex;

impl EventLog {
    /// Visits the changes at and below `dir`, a path from a zone's root, newest first, for as long as `visit` returns true.
    /// They come from the zone's journal, so all members have the same ones in the same order.
    pub fn each_change_before(
        &self,
        zone: &[u8; 16],
        dir: &Path,
        until_ns: i64,
        visit: &mut dyn FnMut(Stored) -> Result<bool>,
    ) -> Result<()> {
        // This selects some siblings too, which the caller has to leave out: `0` follows the slash.
        let start = dir.as_os_str().as_bytes();
        let start = start.strip_suffix(b"/").unwrap_or(start);
        let is_below = |name| column(name).gte(start).and(column(name).lt([start, b"0"].concat()));
        let mut before = self.end()? + 1;
        loop {
            let mut query = Stored::after(0);
            query.clear_order_by().order_by("seq", Order::Desc).and_where(column("seq").lt(before));
            query.and_where(column("zone").eq(hex(zone))).and_where(column("branch").eq(""));
            query.and_where(column("entry").gt(0u64)).and_where(column("op").is_not_in(["gap", "close"]));
            query.and_where(column("time_ns").lte(until_ns)).and_where(is_below("path").or(is_below("target")));
            let page = self.db.read()?.rows(&query, Stored::parse)?;
            let Some(last) = page.last() else { return Ok(()) };
            before = last.seq;
            for change in page {
                if !visit(change)? {
                    return Ok(());
                }
            }
        }
    }
}
