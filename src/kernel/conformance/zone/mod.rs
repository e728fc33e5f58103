//! The conformance suite for [`Zone`]. Crash recovery is covered by each implementation's own tests.

pub(crate) mod commands;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use crate::command::{Command, NewKind, SmallBytes};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine;
use crate::model::Name;
use crate::model::{self, Dentry, keys};
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::ports::zone::{APPLIED_KEY, Zone};

use super::records::{Map, Records};
use commands::Commands;

/// Creates zones for the suite. The suite writes no content, so the zone's content store must report every slice as
/// valid.
pub trait Harness {
    /// Returns a newly formatted zone that is independent of all others.
    fn fresh(&mut self) -> Arc<dyn Zone>;

    /// Closes a zone cleanly and reopens it. The suite has dropped all other references to it.
    fn reopen(&mut self, zone: Arc<dyn Zone>) -> Arc<dyn Zone>;
}

/// Runs the suite.
pub fn run(harness: &mut dyn Harness) {
    starts_formatted(&*harness.fresh());
    rejected_commands_change_nothing(&*harness.fresh());
    inode_numbers_are_unique(&*harness.fresh());
    sync_covers_earlier_commands(&*harness.fresh());
    reads_see_one_state(&*harness.fresh());
    concurrent_creates_have_one_winner(&*harness.fresh());
    for seed in 0..4 {
        println!("zone suite: seed {seed}");
        matches_the_state_machine(harness, seed);
    }
}

fn create(zone: &dyn Zone, name: &str, kind: NewKind) -> Result<Ino> {
    let command = Command::Create {
        parent: Ino::ROOT,
        name: SmallBytes::from(name.as_bytes()),
        ino: zone.allocate_ino()?,
        kind,
        mode: 0o644,
        umask: 0o022,
        uid: 1,
        gid: 2,
        now: zone.now(),
    };
    Ok(zone.propose(&command)?.inode.unwrap().0)
}

fn starts_formatted(zone: &dyn Zone) {
    let root = zone.inode(Ino::ROOT).unwrap().expect("a root");
    assert!(root.is_dir() && root.parent == Ino::ROOT && root.size == 0);
    assert_eq!(zone.usage().unwrap().inodes, 1);
    assert!(zone.info().id != [0; 16]);
    let mut info = None;
    zone.read(&mut |state| {
        info = state.zone_info()?;
        Ok(())
    })
    .unwrap();
    assert_eq!(info, Some(zone.info()));
    assert_eq!(zone.inode(Ino(77)), Ok(None));
    assert_eq!(zone.lookup(Ino::ROOT, Name::new(b"none").unwrap()), Ok(None));
    assert_eq!(zone.lookup(Ino(77), Name::new(b"none").unwrap()), Ok(None));
}

fn rejected_commands_change_nothing(zone: &dyn Zone) {
    let file = create(zone, "f", NewKind::Regular).unwrap();
    let (position, dentry) = zone.lookup(Ino::ROOT, Name::new(b"f").unwrap()).unwrap().expect("the name");
    assert_eq!((dentry.ino, &dentry.name[..]), (file, &b"f"[..]));
    assert!((256..1 << 63).contains(&position));
    let before = dump(zone);
    assert_eq!(create(zone, "f", NewKind::Directory), Err(Error::Exists));
    assert_eq!(create(zone, "a/b", NewKind::Directory), Err(Error::Invalid));
    let now = zone.now();
    let format = Command::Format { id: [9; 16], hash_seed: 1, mode: 0, uid: 0, gid: 0, now };
    assert!(zone.propose(&format).is_err(), "a zone is formatted once");
    assert!(dump(zone) == before, "a rejected command changed something");
    let failed = zone.read(&mut |_| Err(Error::Range));
    assert_eq!(failed, Err(Error::Range), "the reader's error is returned");
}

fn inode_numbers_are_unique(zone: &dyn Zone) {
    let mut numbers = BTreeSet::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| scope.spawn(|| (0..500).map(|_| zone.allocate_ino().unwrap()).collect::<Vec<_>>()))
            .collect();
        for thread in threads {
            numbers.extend(thread.join().unwrap());
        }
    });
    assert_eq!(numbers.len(), 2000);
    assert!(numbers.iter().all(|ino| *ino > Ino::ROOT && *ino <= Ino::MAX));
}

fn sync_covers_earlier_commands(zone: &dyn Zone) {
    for n in 0..10 {
        create(zone, &n.to_string(), NewKind::Regular).unwrap();
        let last = zone.stats().unwrap().last;
        zone.sync().unwrap();
        assert!(zone.stats().unwrap().durable >= last);
    }
    let before = dump(zone);
    zone.checkpoint().unwrap();
    let stats = zone.stats().unwrap();
    assert!(stats.checkpoint >= stats.last && stats.durable >= stats.last, "{stats:?}");
    assert!(dump(zone) == before, "a checkpoint changes nothing");
}

/// In every read transaction, a directory's entry count matches its entries, despite concurrent changes and
/// checkpoints.
fn reads_see_one_state(zone: &dyn Zone) {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while !done.load(Ordering::SeqCst) || reads == 0 {
                zone.read(&mut |state| {
                    let size = state.inode(Ino::ROOT)?.expect("a root").size;
                    assert_eq!(entries(state, Ino::ROOT).len() as u64, size, "a reader saw half a command");
                    assert_eq!(state.inode(Ino::ROOT)?.expect("a root").size, size, "a state changed under its reader");
                    Ok(())
                })
                .unwrap();
                reads += 1;
            }
        });
        for n in 0..400 {
            create(zone, &n.to_string(), NewKind::Regular).unwrap();
            if n % 3 == 0 {
                let name = SmallBytes::from((n / 2).to_string().as_bytes());
                let _ = zone.propose(&Command::Unlink { parent: Ino::ROOT, name, keep: n % 2 == 0, now: zone.now() });
            }
            if n % 50 == 0 {
                zone.checkpoint().unwrap();
            }
        }
        done.store(true, Ordering::SeqCst);
        reader.join().unwrap();
    });
}

fn concurrent_creates_have_one_winner(zone: &dyn Zone) {
    let won: usize = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let mine = |n: &usize| match create(zone, &n.to_string(), NewKind::Regular) {
                        // An acknowledged command is visible, at least on the node that acknowledged it.
                        Ok(ino) => zone.inode(ino).unwrap().is_some(),
                        Err(Error::Exists) => false,
                        Err(error) => panic!("{error}"),
                    };
                    let made = (0..100).filter(mine).count();
                    zone.sync().unwrap();
                    made
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(won, 100);
    assert_eq!(zone.usage().unwrap().inodes, 101);
}

/// A random run of commands gives the same outcomes and state as the bare state machine, across checkpoints and
/// reopening.
fn matches_the_state_machine(harness: &mut dyn Harness, seed: u64) {
    let mut zone = harness.fresh();
    let mut model = Records(dump(&*zone));
    let mut commands = Commands::new(seed);
    let mut accepted = 0;
    for step in 0..1200 {
        let command = commands.next(&*zone);
        let expected = machine::apply(&model, &command);
        let actual = zone.propose(&command);
        match (&expected, &actual) {
            (Ok(applied), Ok(outcome)) => assert_eq!(&applied.outcome, outcome, "seed {seed} step {step}: {command:?}"),
            (Err(expected), Err(error)) => assert_eq!(expected, error, "seed {seed} step {step}: {command:?}"),
            _ => panic!("seed {seed} step {step}: {command:?}: got {actual:?}, expected {expected:?}"),
        }
        if let Ok(applied) = expected {
            accepted += 1;
            commands.applied(&command, &applied.outcome);
            model.apply(applied.writes);
        }
        match commands.below(60) {
            0 => zone.sync().unwrap(),
            1 => zone.checkpoint().unwrap(),
            2 => zone = harness.reopen(zone),
            _ => {}
        }
        if step % 10 == 0 {
            assert!(dump(&*zone) == model.0, "seed {seed} step {step}: the states differ");
            ranges_agree(&*zone, &model, &mut commands);
        }
    }
    assert_eq!(zone.usage(), model.usage());
    assert!(accepted > 400, "seed {seed}: only {accepted} commands succeeded, too few for a useful test");
}

/// Checks that partial scans in both directions, stopped early, match the model.
fn ranges_agree(zone: &dyn Zone, model: &Records, commands: &mut Commands) {
    let tables = [Table::Dentry, Table::Extent, Table::Inode];
    let table = tables[commands.below(3) as usize];
    let all: Vec<&Key> = model.0.keys().filter(|(t, _)| *t == table).map(|(_, key)| key).collect();
    if all.is_empty() {
        return;
    }
    let pick = |n: u64| all[n as usize % all.len()].clone();
    let (mut start, mut end) = (pick(commands.below(1 << 20)), pick(commands.below(1 << 20)));
    if commands.below(2) == 0 {
        start.push(0);
    }
    if commands.below(2) == 0 {
        end.pop();
    }
    let limit = 1 + commands.below(20) as usize;
    for back in [false, true] {
        let mut seen = Vec::new();
        zone.read(&mut |state| {
            seen = part(state, table, (&start, &end), back, limit);
            Ok(())
        })
        .unwrap();
        assert_eq!(seen, part(model, table, (&start, &end), back, limit), "{table:?} {start:?} to {end:?}");
    }
}

fn part(state: &dyn MetaRead, table: Table, range: (&[u8], &[u8]), back: bool, limit: usize) -> Vec<(Key, Bytes)> {
    let mut seen = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        seen.push((Key::from(key), Bytes::copy_from_slice(value)));
        if seen.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    if back {
        state.scan_back(table, range.0, range.1, &mut visit).unwrap();
    } else {
        state.scan(table, range.0, range.1, &mut visit).unwrap();
    }
    seen
}

fn entries(state: &dyn MetaRead, dir: Ino) -> Vec<Dentry> {
    let (start, end) = keys::prefix(dir.0);
    let mut found = Vec::new();
    let scanned = state.scan(Table::Dentry, &start, &end, &mut |_, value| {
        found.push(model::decode("dentry", value).unwrap());
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    found
}

/// Returns a zone's whole state, without node-local keys.
fn dump(zone: &dyn Zone) -> Map {
    let mut map = Map::new();
    zone.read(&mut |state| {
        map.clear();
        for table in Table::ALL {
            state.scan(table, &[], &[0xff; 300], &mut |key, value| {
                if table != Table::Sys || key != APPLIED_KEY.as_bytes() {
                    map.insert((table, Key::from(key)), Bytes::copy_from_slice(value));
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    })
    .unwrap();
    map
}
