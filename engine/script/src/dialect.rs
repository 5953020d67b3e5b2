//! Rewrites a source of Lua 5.1 so that it means the same in Luau. All lines keep their numbers.
//!
//! | in Lua 5.1 | rewritten as |
//! |---|---|
//! | `\r`, `\r\n` and `\n\r` end a line, also in a string | `\n` |
//! | `\x`, `\u` and `\z` are letters | `x`, `u` and `z` |
//! | a zero byte does not end the source | `\000` |
//! | hexadecimal numbers have any size, and may have an exponent | decimal numbers |
//! | a function with `...` has a table `arg`, which is nil if it uses `...` itself | `local arg = __arg(...)` |
//! | `a, b = 1, f()` evaluates all values before it changes `a` | `a, b = __all(1, f())` |

use crate::number;

/// The source itself, or a function, block or bracket whose end has not been read.
#[derive(Default)]
struct Scope {
    is_bracket: bool,
    has_call: bool,
    function: Option<Function>,
    last: Last,
    statement: Statement,
}

#[derive(Default)]
struct Function {
    /// The position after its parameters.
    body_at: Option<usize>,
    has_varargs: bool,
    uses_varargs: bool,
    uses_arg: bool,
}

/// What precedes a token in its scope.
#[derive(Clone, Copy, Default, PartialEq)]
enum Last {
    #[default]
    Operator,
    /// An operand that a following parenthesis, string or table would call.
    Callable,
    Literal,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Statement {
    #[default]
    Other,
    /// `local` or `for`.
    Declaration,
    /// The values of an assignment, from the position `at`. `calls` is true if a value after the first may call a function.
    Values { at: usize, is_list: bool, calls: bool },
}

#[derive(Default)]
struct Rewriter {
    out: Vec<u8>,
    scopes: Vec<Scope>,
    /// The positions of the functions among the scopes.
    functions: Vec<usize>,
    /// True if any operator may call a metamethod.
    has_metatables: bool,
    /// Texts to insert, with their positions in `out`.
    declarations: Vec<(usize, &'static str)>,
    calls: Vec<(usize, &'static str)>,
}

/// Returns the source for Luau. Syntax errors are left to its compiler.
pub(crate) fn translate(source: &[u8]) -> Vec<u8> {
    let source = with_line_feeds(source);
    let has_metatables = source.windows(12).any(|word| word == b"setmetatable");
    let mut rewriter = Rewriter { scopes: vec![Scope::default()], has_metatables, ..Rewriter::default() };
    let mut rest = &source[..];
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(token_length(rest));
        if !token.starts_with(b"--") && !matches!(token, [b' ' | b'\t'..=b'\r']) {
            rewriter.follow_statement(token);
            rewriter.follow_scope(token);
        }
        write_token(token, &mut rewriter.out);
    }
    // The line feed ends a comment.
    if matches!(rewriter.scopes[0].statement, Statement::Values { calls: true, .. }) {
        rewriter.out.push(b'\n');
        rewriter.follow_statement(b";");
    }
    let Rewriter { out, scopes, mut declarations, calls, .. } = rewriter;
    // Luau's expression `if` has no `end`, so the statements of a source that uses it are unknown.
    if scopes.len() == 1 {
        declarations.extend(calls);
    }
    declarations.sort_unstable();
    let (mut whole, mut copied) = (Vec::new(), 0);
    for (at, text) in declarations.into_iter().chain([(out.len(), "")]) {
        whole.extend_from_slice(&out[copied..at]);
        whole.extend_from_slice(text.as_bytes());
        copied = at;
    }
    whole
}

impl Rewriter {
    /// Finds the assignments that need `__all`. Luau writes each value straight to a local variable, where a function
    /// that a later value calls can see it.
    fn follow_statement(&mut self, token: &[u8]) {
        let scope = self.scopes.last_mut().expect("the source's own scope stays");
        let is_word = is_word_byte(&token[0]) && !matches!(token, b"and" | b"or");
        let is_argument = matches!(token, [b'"' | b'\'' | b'`' | b'{' | b'(', ..] | [b'[', _, ..]);
        let is_call = is_argument && scope.last == Last::Callable;
        scope.has_call |= is_call;
        if token == b";" || ((is_word || is_argument) && !is_call && scope.last != Last::Operator) {
            if let Statement::Values { at, calls: true, .. } = scope.statement {
                // The semicolon keeps a statement that begins with a parenthesis from continuing the call.
                self.calls.extend([(at, "__all("), (self.out.len(), if token == b"(" { ");" } else { ")" })]);
            }
            scope.statement = Statement::Other;
        }
        match (token, &mut scope.statement) {
            (b"local" | b"for", statement) => *statement = Statement::Declaration,
            (b"=", statement @ Statement::Other) if !scope.is_bracket => {
                *statement = Statement::Values { at: self.out.len() + 1, is_list: false, calls: false };
            }
            (b",", Statement::Values { is_list, .. }) => *is_list = true,
            (_, Statement::Values { is_list: true, calls, .. }) => *calls |= self.has_metatables || is_call,
            _ => {}
        }
        scope.last = match token {
            b"not" | b"local" | b"for" => Last::Operator,
            b"(" | b"[" => Last::Callable,
            b"nil" | b"true" | b"false" | b"function" | b"..." | [b'0'..=b'9', ..] => Last::Literal,
            _ if is_word || is_call => Last::Callable,
            _ if is_argument => Last::Literal,
            _ => Last::Operator,
        };
    }

    /// Opens and closes scopes, and finds the functions that need `arg`.
    fn follow_scope(&mut self, token: &[u8]) {
        let end = self.out.len() + token.len();
        let function = self.functions.last().and_then(|&at| self.scopes[at].function.as_mut());
        match (token, function) {
            (b"...", Some(function @ Function { body_at: None, .. })) => function.has_varargs = true,
            (b")", Some(function @ Function { body_at: None, .. })) => function.body_at = Some(end),
            (b"...", Some(function)) => function.uses_varargs = true,
            (b"arg", Some(function @ Function { body_at: Some(_), .. })) => function.uses_arg = true,
            _ => {}
        }
        match token {
            b"(" | b"[" | b"{" => self.scopes.push(Scope { is_bracket: true, ..Scope::default() }),
            b"do" | b"if" => self.scopes.push(Scope::default()),
            b"function" => {
                self.functions.push(self.scopes.len());
                self.scopes.push(Scope { function: Some(Function::default()), ..Scope::default() });
            }
            b")" | b"]" | b"}" | b"end" if self.scopes.len() > 1 => self.close_scope(),
            _ => {}
        }
    }

    fn close_scope(&mut self) {
        let scope = self.scopes.pop().expect("the caller has checked");
        if scope.has_call {
            let outer = self.scopes.last_mut().expect("the source's own scope stays");
            outer.has_call = true;
            if let Statement::Values { is_list: true, calls, .. } = &mut outer.statement {
                *calls = true;
            }
        }
        let Some(function) = scope.function else { return };
        self.functions.pop();
        let outer = self.functions.last().and_then(|&at| self.scopes[at].function.as_mut());
        // The block keeps a statement that begins with a parenthesis from continuing the declaration.
        let text =
            if function.uses_varargs { " local arg=nil do end " } else { " local arg=__arg(...) do end " };
        match (function, outer) {
            (Function { uses_arg: true, has_varargs: true, body_at: Some(at), .. }, _) => {
                self.declarations.push((at, text));
            }
            (Function { uses_arg: true, .. }, Some(outer)) => outer.uses_arg = true,
            _ => {}
        }
    }
}

fn with_line_feeds(mut source: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(source.len());
    loop {
        let byte;
        (byte, source) = match source {
            [b'\r', b'\n', rest @ ..] | [b'\n', b'\r', rest @ ..] | [b'\r', rest @ ..] => (b'\n', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return out,
        };
        out.push(byte);
    }
}

fn write_token(token: &[u8], out: &mut Vec<u8>) {
    match token {
        [b'-', b'-', ..] => out.extend(token.iter().map(|&byte| if byte == 0 { b' ' } else { byte })),
        [b'"' | b'\'', ..] => {
            let mut bytes = token.iter().copied();
            while let Some(byte) = bytes.next() {
                match (byte, (byte == b'\\').then(|| bytes.next()).flatten()) {
                    (0, _) | (_, Some(0)) => out.extend(b"\\000"),
                    (_, Some(letter @ (b'x' | b'u' | b'z'))) => out.push(letter),
                    (_, escaped) => out.extend([byte].into_iter().chain(escaped)),
                }
            }
        }
        [b'[', rest @ ..] if token.contains(&0) => {
            let signs = &rest[..rest.iter().take_while(|&&byte| byte == b'=').count()];
            let Some(text) = rest[signs.len() + 1..].strip_suffix(&[b"]", signs, b"]"].concat()[..]) else {
                // The string is unfinished.
                return out.extend_from_slice(token);
            };
            // `\z` skips a first line feed, as the bracket does. No other space follows it unescaped.
            let (start, text) = text.strip_prefix(b"\n").map_or(("\"", text), |text| ("\"\\z\n", text));
            out.extend(start.as_bytes());
            for byte in text {
                match byte {
                    b'\n' => out.extend(b"\\\n"),
                    _ => out.extend(format!("\\{byte:03}").as_bytes()),
                }
            }
            out.push(b'"');
        }
        [b'0', b'x' | b'X', ..] if number::parse(token).1 == token.len() => {
            out.extend(format!("{:e} ", number::parse(token).0).replace("inf", "1e999").as_bytes());
        }
        // Lua 5.1 refuses it here, and Luau would ignore the rest of the source.
        [0] => out.push(b'$'),
        _ => out.extend_from_slice(token),
    }
}

fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Returns the length of the word, number, string, comment or sign at the start of a text that is not empty.
fn token_length(text: &[u8]) -> usize {
    let until = |is_end: fn(&u8) -> bool| text.iter().position(is_end).unwrap_or(text.len());
    match text {
        [b'-', b'-', rest @ ..] => {
            long_length(rest).map_or_else(|| until(|&byte| byte == b'\n'), |length| 2 + length)
        }
        [b'[', ..] => long_length(text).unwrap_or(1),
        [quote @ (b'"' | b'\'' | b'`'), ..] => {
            let mut at = 1;
            while let Some(byte) = text.get(at).filter(|&byte| byte != quote) {
                at += 1 + usize::from(*byte == b'\\');
            }
            text.len().min(at + 1)
        }
        [b'.', b'.', b'.', ..] => 3,
        [b'=' | b'~' | b'<' | b'>', b'=', ..] => 2,
        [b'0'..=b'9', ..] => {
            let digits = until(|&byte| !byte.is_ascii_digit() && byte != b'.');
            digits + text[digits..].iter().take_while(|byte| is_word_byte(byte)).count()
        }
        _ => until(|byte| !is_word_byte(byte)).max(1),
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
