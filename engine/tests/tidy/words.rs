//! Words that the project does not use, in code, comments or messages, and what to write instead.

use super::{SourceFile, accepts, assert_workspace_keeps, rejects};

const RETIRED: [(&str, &str); 32] = [
    ("anybody", "the subject itself, such as \"any client\""),
    ("born", "created"),
    ("bury", "delete"),
    ("bystander", "the subject itself"),
    ("ceded", "moved"),
    ("corpse", "pending deletion"),
    ("debt", "pending work"),
    ("door", "port, or listener"),
    ("fell silent", "stopped responding"),
    ("foretell", "dry run"),
    ("hearsay", "unconfirmed"),
    ("heir", "successor"),
    ("in vain", "what happened"),
    ("keeper", "store"),
    ("kin", "related, or the subject itself"),
    ("mend", "repair"),
    ("namesake", "duplicate node id"),
    ("of no use", "what to do with it"),
    ("offspring", "the child shard"),
    ("owe", "need, or pending"),
    ("owed", "needed, or pending"),
    ("rouse", "wake"),
    ("shelf", "snapshot store"),
    ("somebody", "the subject itself, such as \"another client\""),
    ("stranger", "unknown node or client"),
    ("tidings", "report"),
    ("unborn", "not created yet"),
    ("untold", "not reported yet"),
    ("unwell", "unhealthy"),
    ("vouch", "confirm"),
    ("vouches", "confirms"),
    ("whoever", "the subject itself, such as \"the leader\""),
];

fn retired_words(file: &SourceFile) -> Vec<String> {
    // Earlier releases have used some of these words.
    if file.is_under("engine/tests/releases") || file.is_under("engine/tests/tidy/words") {
        return Vec::new();
    }
    let text = file.text.to_lowercase();
    let is_letter = |letter: Option<char>| letter.is_some_and(char::is_alphabetic);
    let mut complaints = Vec::new();
    for (word, better) in RETIRED {
        for (position, _) in text.match_indices(word) {
            let (before, after) = (&text[..position], &text[position + word.len()..]);
            let after = after.strip_prefix('s').unwrap_or(after);
            if !is_letter(before.chars().next_back()) && !is_letter(after.chars().next()) {
                let line = before.matches('\n').count() + 1;
                complaints.push(format!("{}:{line}: instead of \"{word}\" write {better}", file.path));
            }
        }
    }
    complaints
}

#[test]
fn retired_words_are_not_used() {
    assert_workspace_keeps(retired_words);
}

#[test]
fn retired_words_are_found_in_comments_and_messages() {
    rejects(retired_words, "raft/src/a.rs", "/// Whoever leads.\nfn f() {}");
    rejects(retired_words, "raft/src/a.rs", "const TEXT: &str = \"nodes vouch for it\";");
    rejects(retired_words, "raft/src/a.rs", "fn open_doors() {}");
    accepts(retired_words, "engine/tests/releases/stored.rs", "fn mend() {}");
    accepts(retired_words, "raft/src/a.rs", "/// The leader hands out vouchers.\nfn f() {}");
}
