//! Turns a file's bytes into text, passages and words.

use std::collections::{BTreeMap, BTreeSet};

use encoding_rs::UTF_8;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// About 250 tokens of English, which the smallest embedding models accept.
const MAX_PASSAGE_BYTES: usize = 1000;
/// Longer words are cut to this many characters.
const MAX_WORD_CHARS: usize = 40;

/// Decodes UTF-8, or UTF-16 with a byte order mark. Bytes that are not UTF-8 are taken as Latin-1. Returns `None` for a
/// binary file, which is one with a NUL.
pub(super) fn decode(bytes: &[u8]) -> Option<String> {
    let text = match UTF_8.decode(bytes) {
        (_, encoding, true) if encoding == UTF_8 => with_latin1(bytes),
        (text, ..) => text.into_owned(),
    };
    (!text.contains('\0')).then(|| text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Decodes what is valid as UTF-8 and the rest as Latin-1, since a file such as a log may have both.
fn with_latin1(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    text
}

/// A piece of a file.
pub(crate) struct Passage<'a> {
    /// Its first line, from 1.
    pub line: u64,
    pub text: &'a str,
}

impl Passage<'_> {
    pub(super) fn hash(&self) -> Vec<u8> {
        ring::digest::digest(&ring::digest::SHA256, self.text.as_bytes()).as_ref().to_vec()
    }
}

/// Splits text at the end of a paragraph, else of a line, else of a word.
pub(super) fn passages(mut rest: &str) -> Vec<Passage<'_>> {
    let (mut found, mut line) = (Vec::new(), 1);
    while !rest.is_empty() {
        let (window, after) = rest.split_at(rest.floor_char_boundary(MAX_PASSAGE_BYTES));
        let breaks = [window.rfind("\n\n"), window.rfind('\n'), window.rfind(' '), window.rfind(|c| !is_in_word(c))];
        let end = breaks.into_iter().flatten().find(|at| !after.is_empty() && *at >= MAX_PASSAGE_BYTES / 4);
        let (piece, after) = rest.split_at(end.unwrap_or(window.len()));
        let (blank, text) = piece.split_at(piece.len() - piece.trim_start().len());
        if !text.is_empty() {
            found.push(Passage { line: line + line_ends(blank), text: text.trim_end() });
        }
        (rest, line) = (after, line + line_ends(piece));
    }
    found
}

fn line_ends(text: &str) -> u64 {
    text.matches('\n').count() as u64
}

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || !c.is_ascii() && is_combining_mark(c)
}

/// Thai, Lao, Burmese, Khmer, Chinese and Japanese have no spaces between words, and Korean none before particles.
fn is_unspaced(c: char) -> bool {
    matches!(u32::from(c), 0xe00..=0xeff | 0x1000..=0x109f | 0x1780..=0x17ff | 0x3040..=0x9fff | 0xac00..=0xd7af | 0x20000..=0x3ffff)
}

/// Reports the words of a text, without case and accents. In scripts without spaces, each pair of characters is a word,
/// and so is each character if `with_singles`.
fn each_word(text: &str, with_singles: bool, mut report: impl FnMut(String)) {
    let folded: Vec<char> = if text.is_ascii() {
        text.to_ascii_lowercase().chars().collect()
    } else {
        let plain = text.nfkd().filter(|c| !('\u{300}'..='\u{36f}').contains(c)).nfc();
        plain.flat_map(char::to_lowercase).map(|c| if c == 'ς' { 'σ' } else { c }).collect()
    };
    let runs =
        folded.split(|c| !is_in_word(*c)).flat_map(|run| run.chunk_by(|a, b| is_unspaced(*a) == is_unspaced(*b)));
    for run in runs {
        match run {
            [first, _, ..] if is_unspaced(*first) => {
                let singles = run.chunks(1).filter(|_| with_singles);
                run.windows(2).chain(singles).for_each(|word| report(word.iter().collect()));
            }
            _ => report(run.iter().take(MAX_WORD_CHARS).collect()),
        }
    }
}

/// Counts the uses of each word.
pub(super) fn count_words(text: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for passage in passages(text) {
        each_word(passage.text, true, |word| *counts.entry(word).or_default() += 1);
    }
    counts
}

pub(super) fn query_words(query: &str) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    each_word(query, false, |word| _ = words.insert(word));
    words
}

/// Returns the passage whose words weigh most, from its best line on, or `None` if the text has none of the words.
pub(super) fn best_excerpt<'a>(text: &'a str, weights: &BTreeMap<String, f64>) -> Option<Passage<'a>> {
    let weigh = |text: &str| {
        let mut present = BTreeMap::new();
        each_word(text, true, |word| present.extend(weights.get_key_value(&word)));
        present.into_values().sum::<f64>()
    };
    let heaviest = |candidates: Vec<(f64, Passage<'a>)>| {
        let matching = candidates.into_iter().filter(|(weight, _)| *weight > 0.0);
        matching.min_by(|(one, _), (other, _)| other.total_cmp(one)).map(|(_, passage)| passage)
    };
    let passage = heaviest(passages(text).into_iter().map(|passage| (weigh(passage.text), passage)).collect())?;
    let tails = std::iter::successors(Some(passage.text), |rest| Some(rest.split_once('\n')?.1));
    let lines = tails
        .zip(passage.line..)
        .map(|(text, line)| (weigh(text.lines().next().unwrap_or(text)), Passage { line, text }));
    heaviest(lines.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        let utf16 = |unit: fn(u16) -> [u8; 2]| "\u{feff}café\r\nb".encode_utf16().flat_map(unit).collect::<Vec<_>>();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for bytes in ["\u{feff}café\r\nb".as_bytes(), b"caf\xe9\rb", &little, &big] {
            assert_eq!(decode(bytes).as_deref(), Some("café\nb"));
        }
        assert_eq!(decode(b"\xef\xbb\xbf\xe9 \xc3\xa9").as_deref(), Some("é é"));
        assert_eq!(decode(b"\x7fELF\0"), None);
    }

    #[test]
    fn queries_match_without_case_accents_or_spaces() {
        let words = count_words("Café_au-LAIT ΟΔΟΣ ёлка हिन्दी 東京都に住む ＡＢＣ１ 서울에서");
        for query in ["cafe\u{301} lait", "οδός", "ЕЛКА", "हिन्दी", "東京", "住", "abc1", "서울"]
        {
            let wanted = query_words(query);
            assert!(!wanted.is_empty() && wanted.iter().all(|word| words.contains_key(word)), "{query}");
        }
        assert!(query_words("東北 हि").iter().all(|word| !words.contains_key(word)));
    }

    #[test]
    fn passages_are_bounded_and_keep_all_text_and_its_lines() {
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..60 {
            let pieces = ["é", "東", "x", ",", " ", "\n", "\n\n"];
            let text: String = (0..3000).map(|_| pieces[random.usize(..=round % pieces.len())]).collect();
            let (found, lines) = (passages(&text), text.lines().collect::<Vec<_>>());
            let joined: String = found.iter().flat_map(|passage| passage.text.split_whitespace()).collect();
            assert_eq!(joined, text.split_whitespace().collect::<String>());
            for Passage { line, text } in found {
                assert!(text.len() <= MAX_PASSAGE_BYTES);
                assert!(lines[line as usize - 1].contains(text.lines().next().unwrap()));
            }
        }
    }

    #[test]
    fn the_excerpt_starts_at_the_best_line() {
        let text = format!("the start\n{}the end\nthe rare word\nlast", "filler\n".repeat(500));
        let weights = BTreeMap::from([("the".to_owned(), 0.1), ("rare".to_owned(), 2.0)]);
        let Passage { line, text } = best_excerpt(&text, &weights).unwrap();
        assert_eq!((line, text), (503, "the rare word\nlast"));
        assert!(best_excerpt("nothing", &weights).is_none());
    }
}
