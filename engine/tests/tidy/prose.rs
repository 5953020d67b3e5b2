//! Separates code from comments and literals.

use super::is_identifier;

/// Replaces comments and the contents of string and character literals by spaces, keeping every line break.
pub fn blank_prose(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let mut code = String::with_capacity(text.len());
    let mut at = 0;
    while at < characters.len() {
        let length = prose_length(&characters, at);
        for &character in &characters[at..at + length] {
            code.push(if character == '\n' { '\n' } else { ' ' });
        }
        if length == 0 {
            // Other characters outside of prose would make byte and character positions differ.
            code.push(if characters[at].is_ascii() { characters[at] } else { '_' });
            at += 1;
        }
        at += length;
    }
    code
}

/// Returns the length of the comment or literal that starts at `at`, in characters; 0 if none does.
fn prose_length(characters: &[char], at: usize) -> usize {
    let rest = &characters[at..];
    let after_word = at > 0 && is_identifier(characters[at - 1]);
    match rest {
        ['/', '/', ..] => rest.iter().position(|&character| character == '\n').unwrap_or(rest.len()),
        ['/', '*', ..] => block_comment_length(rest),
        ['"', ..] => 1 + quoted_length(&rest[1..], '"'),
        ['r', '"' | '#', ..] if !after_word => raw_string_length(rest, 1),
        ['b' | 'c', 'r', '"' | '#', ..] if !after_word => raw_string_length(rest, 2),
        ['\'', '\\', ..] => 1 + quoted_length(&rest[1..], '\''),
        ['\'', _, '\'', ..] => 3,
        _ => 0,
    }
}

/// Returns the length up to and including the closing `quote`, with escapes taken into account.
fn quoted_length(rest: &[char], quote: char) -> usize {
    let mut at = 0;
    while at < rest.len() {
        match rest[at] {
            '\\' => at += 2,
            character if character == quote => return at + 1,
            _ => at += 1,
        }
    }
    rest.len()
}

fn block_comment_length(rest: &[char]) -> usize {
    let mut depth = 0;
    let mut at = 0;
    while at + 1 < rest.len() {
        match (rest[at], rest[at + 1]) {
            ('/', '*') => (depth, at) = (depth + 1, at + 2),
            ('*', '/') if depth == 1 => return at + 2,
            ('*', '/') => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
    }
    rest.len()
}

/// Returns the length of `r##"…"##` from its prefix on; 0 for a raw identifier such as `r#type`.
fn raw_string_length(rest: &[char], prefix: usize) -> usize {
    let hashes = rest[prefix..].iter().take_while(|&&character| character == '#').count();
    let open = prefix + hashes;
    if rest.get(open) != Some(&'"') {
        return 0;
    }
    for at in open + 1..rest.len() {
        let closes =
            rest[at] == '"' && rest[at + 1..].iter().take(hashes).filter(|&&c| c == '#').count() == hashes;
        if closes {
            return at + 1 + hashes;
        }
    }
    rest.len()
}
