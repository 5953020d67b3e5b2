//! Gives functions with `...` the local variable `arg` of Lua 5.1, which Luau lacks.
//!
//! It is a table of the arguments, unless the function uses `...` itself; then it is nil. The declaration is inserted after
//! the parameters, so all lines keep their numbers.

use std::borrow::Cow;

/// A function whose end has not been read.
#[derive(Default)]
struct Function {
    /// The number of its open blocks.
    depth: usize,
    /// The position after its parameters.
    body_at: Option<usize>,
    has_varargs: bool,
    uses_varargs: bool,
    uses_arg: bool,
}

/// Returns a source that declares `arg` wherever it is needed.
pub(crate) fn declare_arg(source: &[u8]) -> Cow<'_, [u8]> {
    let (mut open, mut insertions, mut at) = (Vec::<Function>::new(), Vec::new(), 0);
    while at < source.len() {
        let token = &source[at..at + token_length(&source[at..])];
        at += token.len();
        if token == b"function" {
            open.push(Function::default());
        }
        let Some(function) = open.last_mut() else { continue };
        match (token, function.body_at) {
            (b"...", None) => function.has_varargs = true,
            (b")", None) => function.body_at = Some(at),
            (b"...", _) => function.uses_varargs = true,
            (b"arg", Some(_)) => function.uses_arg = true,
            (b"do" | b"if", _) => function.depth += 1,
            (b"end", _) if function.depth > 0 => function.depth -= 1,
            (b"end", Some(body_at)) => {
                let is_free = function.uses_arg && !function.has_varargs;
                if function.uses_arg && function.has_varargs {
                    let text =
                        if function.uses_varargs { " local arg=nil " } else { " local arg=__arg(...) " };
                    insertions.push((body_at, text));
                }
                open.pop();
                open.last_mut().into_iter().for_each(|outer| outer.uses_arg |= is_free);
            }
            _ => {}
        }
    }
    if insertions.is_empty() {
        return source.into();
    }
    insertions.sort_unstable();
    let (mut out, mut copied) = (Vec::new(), 0);
    for (at, text) in insertions {
        // The block keeps a statement that begins with a parenthesis from continuing the declaration.
        out.extend([&source[copied..at], text.as_bytes(), b"do end "].concat());
        copied = at;
    }
    out.extend_from_slice(&source[copied..]);
    out.into()
}

/// Returns the length of the word, string, comment or sign at the start of a text that is not empty.
fn token_length(text: &[u8]) -> usize {
    let until = |is_end: fn(&u8) -> bool| text.iter().position(is_end).unwrap_or(text.len());
    match text {
        [b'-', b'-', rest @ ..] => {
            long_length(rest).map_or_else(|| until(|&byte| byte == b'\n'), |length| 2 + length)
        }
        [b'[', ..] => long_length(text).unwrap_or(1),
        [quote @ (b'"' | b'\''), ..] => {
            let mut at = 1;
            while let Some(byte) = text.get(at).filter(|&byte| byte != quote) {
                at += 1 + usize::from(*byte == b'\\');
            }
            text.len().min(at + 1)
        }
        [b'.', b'.', b'.', ..] => 3,
        _ => until(|&byte| !byte.is_ascii_alphanumeric() && byte != b'_').max(1),
    }
}

/// Returns the length of a text in long brackets, such as `[=[ ]=]`.
fn long_length(text: &[u8]) -> Option<usize> {
    let signs = |from: usize| text[from..].iter().take_while(|&&byte| byte == b'=').count();
    let level =
        text.starts_with(b"[").then(|| signs(1)).filter(|level| text.get(level + 1) == Some(&b'['))?;
    let closes =
        |&at: &usize| text[at] == b']' && signs(at + 1) == level && text.get(at + level + 1) == Some(&b']');
    Some((level + 2..text.len()).find(closes).map_or(text.len(), |at| at + level + 2))
}
