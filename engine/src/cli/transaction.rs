//! `ringkv transaction`: Redis commands on any keys as one atomic step, under conditions.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use engine_node::frontends::http::transaction::{self, discarded, json_of};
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
    Ok(commands_of(line)?.pop().unwrap_or_default())
}

/// Splits lines into words as a Redis port does.
fn commands_of(lines: &[u8]) -> Result<Vec<Command>, String> {
    let mut decoder = RequestDecoder::new(DecoderLimits::default());
    decoder.set_authenticated(true);
    let (mut rest, mut commands) = (BytesMut::from(lines), Vec::new());
    rest.extend_from_slice(b"\n");
    loop {
        match decoder.decode(&mut rest) {
            Ok(Some(command)) => commands.push(command),
            Ok(None) if rest.is_empty() => return Ok(commands),
            Ok(None) => return Err("the last command is incomplete".to_owned()),
            Err(ProtocolError::InlineTooBig) => {
                return Err("a line is longer than 64 KiB; pass that command on standard input, in the Redis protocol".to_owned());
            }
            Err(error) => return Err(format!("cannot read the commands: {error}")),
        }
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
