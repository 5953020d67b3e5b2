//! `cjson.decode`. As in Redis, a zero byte ends the text, and numbers are those of `strtod`.

use std::ffi::c_int;

use super::{DEPTH_MAX, OFF, Settings};
use crate::number;
use crate::vm::{Error, Lua};

pub(super) fn decode(lua: Lua<'_>, settings: Settings) -> Result<c_int, Error> {
    let text = lua.string_argument(1)?;
    if text.get(..2).is_some_and(|start| start.contains(&0)) {
        return Err("JSON parser does not support UTF-16 or UTF-32".into());
    }
    let mut decoder = Decoder { lua, settings, text, at: 0, token_at: 0, string: Vec::new() };
    let first = decoder.next();
    decoder.push(first, 0)?;
    match decoder.next() {
        Token::End => Ok(1),
        other => Err(decoder.expected("the end", other)),
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    /// Its bytes are in [`Decoder::string`].
    String,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    lua: Lua<'a>,
    settings: Settings,
    text: &'a [u8],
    at: usize,
    /// The start of the last token, or the position of its error.
    token_at: usize,
    string: Vec<u8>,
}

impl Decoder<'_> {
    /// Pushes the value that begins with this token.
    fn push(&mut self, token: Token, depth: i64) -> Result<(), Error> {
        self.lua.reserve()?;
        match token {
            Token::String => self.lua.push_string(&self.string)?,
            Token::Number(number) => self.lua.push_number(number),
            Token::Boolean(value) => self.lua.push_boolean(value),
            Token::Null => self.lua.push_null(),
            Token::Mark(b'{') => self.push_table(b'}', depth + 1)?,
            Token::Mark(b'[') => self.push_table(b']', depth + 1)?,
            _ => return Err(self.expected("value", token)),
        }
        Ok(())
    }

    fn push_table(&mut self, end: u8, depth: i64) -> Result<(), Error> {
        if depth > self.settings.decode_depth_max.min(DEPTH_MAX) {
            return Err(
                format!("Found too many nested data structures ({depth}) at character {}", self.at).into()
            );
        }
        self.lua.push_table(0);
        let mut token = self.next();
        if token == Token::Mark(end) {
            return Ok(());
        }
        for position in 1.. {
            if end == b']' {
                self.push(token, depth)?;
                self.lua.set_element(-2, position);
            } else {
                self.set_member(token, depth)?;
            }
            match self.next() {
                Token::Mark(b',') => token = self.next(),
                Token::Mark(mark) if mark == end => break,
                other if end == b']' => return Err(self.expected("comma or array end", other)),
                other => return Err(self.expected("comma or object end", other)),
            }
        }
        Ok(())
    }

    fn set_member(&mut self, key: Token, depth: i64) -> Result<(), Error> {
        if key != Token::String {
            return Err(self.expected("object key string", key));
        }
        self.lua.push_string(&self.string)?;
        let colon = self.next();
        if colon != Token::Mark(b':') {
            return Err(self.expected("colon", colon));
        }
        let value = self.next();
        self.push(value, depth)?;
        self.lua.set_pair()
    }

    fn expected(&self, expected: &str, token: Token) -> Error {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::String => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        format!("Expected {expected} but found {found} at character {}", self.token_at + 1).into()
    }

    fn peek(&self, ahead: usize) -> u8 {
        self.text.get(self.at + ahead).copied().unwrap_or(0)
    }

    fn next(&mut self) -> Token {
        while matches!(self.peek(0), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        self.token_at = self.at;
        let rest = &self.text[self.at..];
        let (token, length) = match self.peek(0) {
            0 => (Token::End, 0),
            mark @ (b'{' | b'}' | b'[' | b']' | b':' | b',') => (Token::Mark(mark), 1),
            b'"' => return self.next_string(),
            _ if rest.starts_with(b"true") => (Token::Boolean(true), 4),
            _ if rest.starts_with(b"false") => (Token::Boolean(false), 5),
            _ if rest.starts_with(b"null") => (Token::Null, 4),
            first => {
                let is_plain = first == b'-' || first.is_ascii_digit();
                let is_extension = is_extended_number(rest);
                let is_allowed =
                    if is_extension { self.settings.decode_invalid_numbers != OFF } else { is_plain };
                match is_allowed.then(|| number::parse(rest)) {
                    Some((number, length @ 1..)) => (Token::Number(number), length),
                    None if !is_plain => (Token::Invalid("invalid token"), 0),
                    _ => (Token::Invalid("invalid number"), 0),
                }
            }
        };
        self.at += length;
        token
    }

    fn next_string(&mut self) -> Token {
        self.string.clear();
        self.at += 1;
        let reason = loop {
            let (byte, length) = match (self.peek(0), self.peek(1)) {
                (b'"', _) => {
                    self.at += 1;
                    return Token::String;
                }
                (0, _) => break "unexpected end of string",
                (b'\\', byte @ (b'"' | b'\\' | b'/')) => (byte, 2),
                (b'\\', b'b') => (8, 2),
                (b'\\', b't') => (b'\t', 2),
                (b'\\', b'n') => (b'\n', 2),
                (b'\\', b'f') => (12, 2),
                (b'\\', b'r') => (b'\r', 2),
                (b'\\', b'u') => {
                    let units = [0, 6].into_iter().map_while(|ahead| self.code_unit(ahead));
                    let Some(Ok(character)) = char::decode_utf16(units).next() else {
                        break "invalid unicode escape code";
                    };
                    self.string.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += 6 * character.len_utf16();
                    continue;
                }
                (b'\\', _) => break "invalid escape code",
                (byte, _) => (byte, 1),
            };
            self.string.push(byte);
            self.at += length;
        };
        self.token_at = self.at;
        Token::Invalid(reason)
    }

    /// Reads an escape of the form `\uXXXX`.
    fn code_unit(&self, ahead: usize) -> Option<u16> {
        let digits = self.text.get(self.at + ahead..)?.strip_prefix(b"\\u")?.get(..4)?;
        let mut unit = [0; 2];
        hex::decode_to_slice(digits, &mut unit).ok().map(|()| u16::from_be_bytes(unit))
    }
}

/// Returns whether the text begins with a number that C accepts and JSON does not.
fn is_extended_number(text: &[u8]) -> bool {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_word = |word: &[u8]| digits.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(word));
    text.starts_with(b"+")
        || matches!(digits, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || is_word(b"inf")
        || is_word(b"nan")
}
