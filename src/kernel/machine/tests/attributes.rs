//! Tests of attribute changes that modify only ctime.

use super::{State, at, small};
use crate::command::{AttrChange, Command, NewKind, XattrMode};
use crate::ids::Ino;
use crate::model::Inode;

#[test]
fn changes_only_ctime_agrees_with_the_state_machine() {
    let mut acl = vec![2, 0, 0, 0];
    for (tag, id) in [(1u16, u32::MAX), (2, 7), (4, u32::MAX), (16, u32::MAX), (32, u32::MAX)] {
        acl.extend([tag.to_le_bytes(), 5u16.to_le_bytes()].concat());
        acl.extend(id.to_le_bytes());
    }
    let extras = [None, Some(("security.capability", vec![1; 20])), Some(("system.posix_acl_access", acl))];
    let mut ctime_only = 0;
    for case in 0..2 * 3 * 3 * 3 * 3 * 2 * 2 {
        let mut left = case;
        let mut one_of = |count: usize| (left % count, left /= count).0;
        let kind = if one_of(2) == 0 { NewKind::Regular } else { NewKind::Directory };
        let (first, extra) = ([0o555, 0o4555, 0o2555][one_of(3)], &extras[one_of(3)]);
        let change = AttrChange {
            mode: [None, Some(first), Some(0o555)][one_of(3)],
            uid: [None, Some(5), Some(6)][one_of(3)],
            kill_privileges: one_of(2) == 0,
            mtime: [None, Some(at(10))][one_of(2)],
            ..AttrChange::default()
        };
        let mut state = State::new();
        state.make(1, "f", 2, kind).unwrap();
        if let Some((name, value)) = extra {
            let (name, value, mode) = (small(name), value.clone(), XattrMode::Set);
            state.run(Command::SetXattr { ino: Ino(2), name, value, mode, kill_setgid: false, now: at(11) }).unwrap();
        }
        let set = |change| Command::SetAttr { ino: Ino(2), change, now: at(12 + case as i64) };
        state.run(set(AttrChange { mode: Some(first), ..AttrChange::default() })).unwrap();
        let before = state.clone();
        state.run(set(change)).unwrap();
        let expected = Inode { ctime: at(12 + case as i64), ..before.stored_inode(2) };
        let is_same = state.stored_inode(2) == expected && state.0.len() == before.0.len();
        if change.changes_only_ctime(&before.stored_inode(2)) {
            assert!(is_same, "{change:?} applied to {:?} gave {:?}", before.stored_inode(2), state.stored_inode(2));
            ctime_only += 1;
        }
    }
    assert!(ctime_only > 50, "{ctime_only}");
}
