//! `ringkv transaction`: Redis commands on any keys as one atomic step, under conditions.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use encoding_rs::{Encoding, UTF_8};
use engine_node::frontends::http::transaction::{self, discarded, json_of};
use net::credentials::{decode_text, line_at};
use net::keys::transaction::{Operand, condition};
use net::resp::{DecoderLimits, ProtocolError, RequestDecoder, Value};
use serde_json::json;

use super::database::{self, Command};
use super::{Data, Output, Usage, bytes, keys, text};

/// Exit code of a transaction that has taken effect, although one of its commands has failed.
const COMMAND_FAILED: u8 = 5;

#[derive(Debug, Args)]
pub struct Transaction {
    /// Redis commands, each in one argument, such as 'SET greeting "hello world"'. Quotes and escapes are those of redis-cli.
    /// If none is given, they are read from standard input, one per line.
    commands: Vec<OsString>,
    /// A condition on the version of a key, which is 0 if it does not exist. The operators are =, !=, '<' and '>'.
    #[arg(long, num_args = 3, value_names = ["KEY", "OPERATOR", "VERSION"], allow_hyphen_values = true)]
    if_version: Vec<OsString>,
    /// A condition on the bytes of a value. It is false if the key does not exist, or holds no string.
    #[arg(long, num_args = 3, value_names = ["KEY", "OPERATOR", "VALUE"], allow_hyphen_values = true)]
    if_value: Vec<OsString>,
    #[command(flatten)]
    data: Data,
}

impl Transaction {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let (database, output) = (self.data.database()?, self.data.output);
        let mut conditions = conditions_of(self.if_version, version_of).map_err(Usage)?;
        conditions.extend(conditions_of(self.if_value, |value| Ok(Operand::Value(value))).map_err(Usage)?);
        let commands = match self.commands.is_empty() {
            true => commands_of(&keys::from_stdin("the commands")?),
            false => self.commands.into_iter().map(|line| command_of(&bytes(line))).collect(),
        };
        let transaction =
            commands.and_then(|commands| transaction::new(database.keys(), conditions, commands));
        let transaction = transaction.map_err(Usage)?;
        let client = self.data.connect().await?;
        let Some(replies) = net::transport::keys::transact(&client, transaction).await? else {
            match output {
                Output::Text => eprintln!("ringkv: a condition is false, nothing was changed"),
                Output::Json => println!("{}", json!({"executed": false})),
            }
            return Ok(ExitCode::from(1));
        };
        if let Some(why) = discarded(&replies) {
            bail!("{why}");
        }
        let converted: Vec<_> = replies.iter().map(|reply| json_of(reply, hex_of)).collect();
        output.show(&json!({"executed": true, "replies": converted}), || {
            replies.iter().map(line_of).collect::<Vec<_>>().join("\n")
        });
        let Some((position, why)) = database::first_error(&replies) else { return Ok(ExitCode::SUCCESS) };
        eprintln!("ringkv: the transaction has taken effect, but command {} has failed: {why}", position + 1);
        Ok(ExitCode::from(COMMAND_FAILED))
    }
}

/// Returns the conditions in the values of an option, three for each.
fn conditions_of(
    values: Vec<OsString>,
    operand_of: impl Fn(Bytes) -> Result<Operand, String>,
) -> Result<Vec<Command>, String> {
    let values: Vec<Bytes> = values.into_iter().map(bytes).collect();
    let convert = |[key, operator, operand]: &[Bytes; 3]| {
        Ok(condition(key.clone(), transaction::operator(operator)?, operand_of(operand.clone())?))
    };
    values.as_chunks().0.iter().map(convert).collect()
}

fn version_of(typed: Bytes) -> Result<Operand, String> {
    let version = str::from_utf8(&typed).ok().and_then(|digits| digits.parse().ok());
    version.map(Operand::Version).ok_or_else(|| {
        format!("`{}` is not a version; `ringkv get KEY --output json` prints one", text::printable(&typed))
    })
}

fn command_of(line: &[u8]) -> Result<Command, String> {
    // A value from a shell variable must not become a command of its own.
    if line.contains(&b'\n') {
        return Err(r#"a command must be one line; write a line break as \n in double quotes"#.to_owned());
    }
    Ok(next_command(&mut terminated(line))?.unwrap_or_default())
}

/// Returns the commands on standard input. An error names its line.
fn commands_of(input: &[u8]) -> Result<Vec<Command>, String> {
    // Values need not be text, so only UTF-16 is decoded.
    let input = match Encoding::for_bom(input) {
        None => terminated(input),
        Some((encoding, mark_bytes)) if encoding == UTF_8 => terminated(&input[mark_bytes..]),
        Some(_) => terminated(decode_text(input)?.as_bytes()),
    };
    let (mut rest, mut commands) = (input.clone(), Vec::new());
    loop {
        let start = input.len() - rest.trim_ascii_start().len();
        let wrong = |why: String| format!("line {}: {why}", line_at(&input, start));
        let Some(command) = next_command(&mut rest).map_err(wrong)? else { return Ok(commands) };
        // Redis takes both for blanks, so several lines would become one command, such as a `DEL` of all their words.
        let line = input[start..input.len() - rest.len()].trim_ascii_end();
        if !line.starts_with(b"*") && line.iter().any(|byte| b"\r\0".contains(byte)) {
            return Err(wrong(
                "it has a lone CR or a zero byte; save the input as UTF-8, with LF or CRLF".to_owned(),
            ));
        }
        transaction::check(&command).map_err(wrong)?;
        commands.push(command);
    }
}

fn terminated(lines: &[u8]) -> BytesMut {
    BytesMut::from(Bytes::from([lines, b"\n"].concat()))
}

/// Takes the first command, and splits it into words as a Redis port does.
fn next_command(rest: &mut BytesMut) -> Result<Option<Command>, String> {
    match RequestDecoder::new(DecoderLimits::default()).decode(rest) {
        Ok(None) if !rest.is_empty() => Err("the last command is incomplete".to_owned()),
        Ok(command) => Ok(command),
        Err(ProtocolError::InlineTooBig) => {
            Err("a line is longer than 64 KiB; pass that command on standard input, in the Redis protocol"
                .to_owned())
        }
        Err(error) => Err(format!("cannot read the commands: {error}")),
    }
}

fn hex_of(bytes: &[u8]) -> serde_json::Value {
    json!({"hex": hex::encode(bytes)})
}

fn line_of(reply: &Value) -> String {
    match reply {
        Value::Null | Value::NullArray => "(nil)".to_owned(),
        Value::Simple(text) => text.to_string(),
        Value::Error(why) => format!("(error) {}", text::printable(why.as_bytes())),
        Value::Bulk(bytes) => text::printable(bytes),
        _ => json_of(reply, hex_of).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(text: &str) -> [Vec<u8>; 5] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |unit: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(unit).collect();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        [text.into(), format!("\u{feff}{text}").into(), windows.into(), little, big]
    }

    #[test]
    fn input_from_windows_gives_the_same_commands() {
        for input in saved("SET a \"é b\"\n\nGET a\n") {
            assert_eq!(commands_of(&input).unwrap(), [&["SET", "a", "é b"][..], &["GET", "a"]], "{input:?}");
        }
    }

    #[test]
    fn values_keep_their_bytes() {
        for mark in ["", "\u{feff}"] {
            let input = [mark.as_bytes(), b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$4\r\n\xff\0\r\n\r\n"].concat();
            assert_eq!(commands_of(&input).unwrap()[0][2], b"\xff\0\r\n"[..]);
        }
    }

    #[test]
    fn an_error_names_its_line() {
        for wrong in ["SET a \"1", "SET a", "NOTHING a", "PING", "DEL a\rSET b 1"] {
            for input in saved(&format!("GET a\n\n{wrong}\nGET b\n")) {
                let why = commands_of(&input).unwrap_err();
                assert!(why.starts_with("line 3: "), "{wrong}: {why}");
            }
        }
    }
}
