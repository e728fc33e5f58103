//! Gives each entry of a listing a cookie that depends on its name alone.
//!
//! A reader can then go on after any cookie in a new listing, whatever has been added or removed. That is needed where Linux
//! opens directories without asking, so that no handle keeps the reader's listing.

use nexus_kernel::util::cold::ColdSort;

/// 32-bit programs take no larger cookie. Some room is left for collisions.
const HASHES: u64 = (1 << 31) - (1 << 20);

/// Sorts the entries by their cookies, with `.` and `..` first.
pub fn with_cookies<T>(entries: Vec<T>, name_of: impl Fn(&T) -> &[u8]) -> Vec<(u64, T)> {
    let mut order: Vec<_> = entries.iter().map(|entry| hash(name_of(entry))).zip(0..entries.len()).collect();
    order.cold_sort();
    let mut entries: Vec<_> = entries.into_iter().map(Some).collect();
    let mut listed = Vec::with_capacity(entries.len());
    let mut last = 0;
    for (hash, position) in order {
        // Of two names with the same hash, the second takes the next free cookie.
        last = hash.max(last + 1);
        listed.extend(entries.get_mut(position).and_then(Option::take).map(|entry| (last, entry)));
    }
    listed
}

fn hash(name: &[u8]) -> u64 {
    match name {
        b"." => 1,
        b".." => 2,
        _ => 3 + xxhash_rust::xxh3::xxh3_64(name) % HASHES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_cookie_when_others_go() {
        let all: Vec<_> = (0..1000).map(|number| format!("file{number}")).chain(["..".into(), ".".into()]).collect();
        let before = with_cookies(all.clone(), |name| name.as_bytes());
        assert_eq!(before[..2], [(1, ".".to_owned()), (2, "..".to_owned())]);
        assert!(before.is_sorted_by(|one, next| one.0 < next.0));
        let after = with_cookies(all[500..].to_vec(), |name| name.as_bytes());
        assert_eq!(after.len(), 502);
        assert!(after.iter().all(|entry| before.contains(entry)));
    }

    #[test]
    fn equal_hashes_get_cookies_of_their_own() {
        let [first, second] = with_cookies(vec!["a", "b"], |_| b"same").try_into().unwrap();
        assert_eq!(first.0 + 1, second.0);
    }
}
