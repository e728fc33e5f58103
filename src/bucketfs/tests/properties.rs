//! Property tests of keys and listing cookies.

use nexus_drivers::object_store::Page;
use proptest::prelude::*;

use crate::inodes::is_within;
use crate::listing::Listing;
use crate::state::{join, parent_key};

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_key_is_within_its_parent_and_no_sibling(dir in "[ab]{1,2}(/[ab]{1,2}){0,2}", name in "[^/]{1,4}") {
        let key = join(&dir, &name);
        prop_assert_eq!(parent_key(&key), &dir);
        prop_assert!(is_within(&key, &dir));
        prop_assert!(!is_within(&(dir.clone() + &name), &dir));
    }

    #[test]
    fn a_listing_resumes_at_every_cookie(page_sizes in prop::collection::vec(0..4_usize, 1..6)) {
        let keys = |page: usize| (0..page_sizes[page]).map(move |index| format!("{page}-{index}"));
        let fetch = |token: Option<String>| {
            let page = token.map_or(0, |token| token.parse().unwrap());
            let next = (page + 1 < page_sizes.len()).then(|| (page + 1).to_string());
            Ok(Page { prefixes: keys(page).collect(), next, ..Page::default() })
        };
        let (mut listing, mut cookie, mut seen) = (Listing::new(String::new(), Vec::new()), 0, Vec::new());
        while let Some((entry, next)) = listing.at(cookie, fetch).unwrap() {
            seen.push((cookie, entry.name));
            cookie = next;
        }
        prop_assert!(seen.iter().map(|(_, name)| name.clone()).eq((0..page_sizes.len()).flat_map(keys)));
        for (cookie, name) in seen.into_iter().rev() {
            prop_assert_eq!(listing.at(cookie, fetch).unwrap().unwrap().0.name, name);
        }
    }
}
