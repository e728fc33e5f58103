//! Keeps a save in an eventual zone from silently destroying text that has arrived late.
//!
//! Such a zone refuses no save, and cannot know what an editor has in its buffer. It does know which versions have reached
//! this member later than they would have on one disk, and *marks* their names. A call that displaces the text of a
//! marked name *holds* that text, until the name's next content shows whether the late lines are still there.
//!
//! | Step | `notes` | Result |
//! |---|---|---|
//! | Bob's editor reads it offline | `a` | |
//! | He returns, and gets Alice's edit | `a b` | The name is marked, and `b` is late |
//! | A formatter rewrites it | `A b` | `a b` is held, and then dropped because `b` is there. The mark stays |
//! | The editor saves | `a c` | `A b` is held, and then kept with the rejected changes. The mark ends |
//!
//! `arrivals` decides what is late, `marks` and `holds` remember it, `lines` compares texts, and `review` does the
//! comparisons in the background, so that no call waits for one.

mod arrivals;
mod holds;
mod lines;
mod marks;
mod place;
mod review;

use std::time::Duration;

pub(crate) use arrivals::Lateness;
pub(super) use holds::{Displacement, HeldRecord, Holds};
pub(crate) use marks::Marks;
pub(super) use review::review;

/// How long a name stays marked, and how long the text of a removed file waits for a successor.
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
