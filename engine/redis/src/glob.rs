//! Glob patterns as in KEYS, SCAN MATCH and CONFIG GET: `*`, `?`, `[a-z]`, `[^a-z]`, and `\` to escape a
//! character.
//!
//! Only the last `*` is ever extended, so the time is at most proportional to the product of both lengths,
//! for any pattern.

/// Limit on the patterns that are matched against the names of all commands or parameters without a pause.
pub const NAME_PATTERN_BYTES_MAX: usize = 256;

/// True if the pattern matches the whole text.
pub fn matches(pattern: &[u8], text: &[u8], ignore_case: bool) -> bool {
    let mut steps = usize::MAX;
    Matching::new(pattern, text, ignore_case).advance(&mut steps).expect("no match takes that many steps")
}

/// A match that can be interrupted.
#[derive(Debug)]
pub struct Matching<'a> {
    pattern: &'a [u8],
    text: &'a [u8],
    ignore_case: bool,
    /// The positions in the pattern and in the text.
    at: usize,
    seen: usize,
    /// After a `*`: the position after it in the pattern, and the end of the text that it covers.
    star: Option<(usize, usize)>,
}

impl<'a> Matching<'a> {
    /// Begins to match the whole text.
    pub fn new(pattern: &'a [u8], text: &'a [u8], ignore_case: bool) -> Matching<'a> {
        Matching { pattern, text, ignore_case, at: 0, seen: 0, star: None }
    }

    /// Continues until the result is known, or `steps` is 0. Each byte of the pattern that is read takes one step; a
    /// character class is read at once.
    pub fn advance(&mut self, steps: &mut usize) -> Option<bool> {
        let Matching { pattern, text, .. } = *self;
        if text.is_empty() {
            // As in Redis, only these two patterns match an empty text.
            return Some(pattern.is_empty() || pattern == b"*");
        }
        while *steps > 0 {
            if pattern.get(self.at) == Some(&b'*') {
                *steps -= 1;
                self.at += 1;
                if self.at == pattern.len() {
                    return Some(true);
                }
                self.star = Some((self.at, self.seen));
                continue;
            }
            let Some(&byte) = text.get(self.seen) else { return Some(self.at == pattern.len()) };
            let (is_match, next) = matches_one(pattern, self.at, byte, self.ignore_case);
            *steps = steps.saturating_sub(next - self.at);
            if is_match {
                (self.at, self.seen) = (next, self.seen + 1);
            } else if let Some((after_star, covered)) = self.star {
                self.star = Some((after_star, covered + 1));
                (self.at, self.seen) = (after_star, covered + 1);
            } else {
                return Some(false);
            }
        }
        None
    }
}

/// Returns whether the pattern at `at` matches the byte, and the next position in the pattern.
fn matches_one(pattern: &[u8], at: usize, byte: u8, ignore_case: bool) -> (bool, usize) {
    let fold = |byte: u8| if ignore_case { byte.to_ascii_lowercase() } else { byte };
    let same = |sign: u8| fold(sign) == fold(byte);
    match pattern.get(at) {
        None => (false, at + 1),
        Some(b'?') => (true, at + 1),
        Some(b'[') => class(pattern, at + 1, fold(byte), fold),
        Some(b'\\') if at + 1 < pattern.len() => (same(pattern[at + 1]), at + 2),
        Some(&sign) => (same(sign), at + 1),
    }
}

/// Returns whether the byte is in the character class that begins at `at`, and the position after the class.
/// An unclosed class extends to the end of the pattern.
fn class(pattern: &[u8], mut at: usize, byte: u8, fold: impl Fn(u8) -> u8) -> (bool, usize) {
    let negated = pattern.get(at) == Some(&b'^');
    at += usize::from(negated);
    let mut is_in = false;
    while at < pattern.len() {
        match &pattern[at..] {
            [b'\\', sign, ..] => {
                is_in |= *sign == byte;
                at += 2;
            }
            [b']', ..] => return (is_in != negated, at + 1),
            [first, b'-', last, ..] => {
                let (first, last) = (fold(*first.min(last)), fold(*first.max(last)));
                is_in |= first <= byte && byte <= last;
                at += 3;
            }
            signs => {
                is_in |= fold(signs[0]) == byte;
                at += 1;
            }
        }
    }
    (is_in != negated, at)
}

/// Returns the bytes with which every match of a pattern begins.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    &pattern[..pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len())]
}

#[cfg(test)]
mod tests {
    use super::{Matching, matches};

    #[test]
    fn patterns_match_as_in_redis() {
        let cases: &[(&str, &str, bool)] = &[
            ("", "", true),
            ("", "a", false),
            ("*", "", true),
            ("**", "", false),
            ("*", "abc", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[^e]llo", "hallo", true),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h\\*llo", "h*llo", true),
            ("h\\*llo", "hxllo", false),
            ("[\\]]", "]", true),
            ("[ab", "b", true),
            ("a*b*c", "axxbyybzzc", true),
            ("a*b*c", "axxbyybzzcd", false),
            ("\\", "\\", true),
        ];
        for &(pattern, text, expected) in cases {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes(), false), expected, "{pattern} {text}");
            let mut matching = Matching::new(pattern.as_bytes(), text.as_bytes(), false);
            let stepwise = (0..100).find_map(|_| matching.advance(&mut 1));
            assert_eq!(stepwise, Some(expected), "{pattern} {text}, step by step");
        }
        assert!(matches(b"AbC", b"aBc", true));
        assert!(!matches(b"AbC", b"aBc", false));
        assert!(matches(b"[A-C]", b"b", true));
    }

    #[test]
    fn a_class_costs_its_length_also_if_it_does_not_match() {
        let pattern = format!("*[{}]", "z".repeat(1000));
        let (mut matching, mut steps) = (Matching::new(pattern.as_bytes(), &[b'a'; 36], false), 2000);
        assert_eq!((matching.advance(&mut steps), steps, matching.seen), (None, 0, 2));
    }

    #[test]
    fn a_hostile_pattern_takes_no_exponential_time() {
        let pattern = "a*".repeat(2000) + "b";
        assert!(!matches(pattern.as_bytes(), "a".repeat(10_000).as_bytes(), false));
    }
}
