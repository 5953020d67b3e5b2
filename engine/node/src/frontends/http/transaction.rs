//! Transactions as JSON: the body of a request, and the replies. The command line shares the checks of the commands.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use net::keys::Database;
use net::keys::transaction::{OPERATORS, Operand, Transaction, condition};
use net::protocol::{
    Access, NAMESPACES, PROGRAM_ARGS_MAX, Program, ProgramCommand, ReadConsistency, WriteConsistency,
};
use net::resp::{self, Value as Reply};
use serde::Deserialize;
use serde_json::{Value, json};

use super::body::one_of;
use super::reply::Problem;
use crate::machine::Replies;
use crate::machine::directive::Space;
use crate::machine::names::VERSION;
use crate::machine::redis::table::{self, CommandFlags, CommandSpec};
use crate::width::usize_of;

const EXAMPLE: &str = r#"{"if": [{"key": "a", "version": 7}], "then": [["SET", "a", "1"], ["DEL", "b"]]}"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransactionJson {
    #[serde(default, rename = "if")]
    conditions: Vec<ConditionJson>,
    then: Vec<Vec<Value>>,
    #[serde(default)]
    namespace: u8,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionJson {
    key: Option<String>,
    key_base64: Option<String>,
    operator: Option<String>,
    version: Option<u64>,
    value: Option<String>,
    value_base64: Option<String>,
}

/// Parses the body of a request. Returns its namespace too.
pub(super) fn of_json(body: &[u8], space: Space) -> Result<(Transaction, u8), Problem> {
    let too_many = || {
        let message = format!("a transaction may have at most {PROGRAM_ARGS_MAX} arguments; divide it");
        Problem::new(413, "too_large", message)
    };
    // A parsed element takes far more memory than its text.
    if elements_of(body) > 4 * usize_of(PROGRAM_ARGS_MAX) {
        return Err(too_many());
    }
    let TransactionJson { conditions, then, namespace } = serde_json::from_slice(body)
        .map_err(|error| Problem::invalid(format!("invalid request body ({error}); send {EXAMPLE}")))?;
    if namespace >= NAMESPACES {
        return Err(Problem::invalid("`namespace` must be a number from 0 to 15"));
    }
    let conditions = conditions.into_iter().map(condition_of).collect::<Result<_, _>>()?;
    let commands = then.into_iter().map(|command| command.into_iter().map(argument_of).collect());
    let database = Database { namespace, is_one_shard: space == Space::OneShard };
    let transaction =
        new(database, conditions, commands.collect::<Result<_, _>>()?).map_err(Problem::invalid)?;
    if transaction.program.pieces().count() >= usize_of(PROGRAM_ARGS_MAX) {
        return Err(too_many());
    }
    Ok((transaction, namespace))
}

/// Returns an upper bound on the elements of all arrays and objects in a JSON text.
fn elements_of(json: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn condition_of(json: ConditionJson) -> Result<Vec<Bytes>, Problem> {
    let operand = match (json.version, json.value.is_some() || json.value_base64.is_some()) {
        (Some(version), false) => Operand::Version(version),
        (None, true) => Operand::Value(one_of("value", json.value, json.value_base64)?),
        _ => return Err(Problem::invalid("give each condition either `version` or `value`")),
    };
    let operator = operator(json.operator.as_deref().unwrap_or("=").as_bytes()).map_err(Problem::invalid)?;
    Ok(condition(one_of("key", json.key, json.key_base64)?, operator, operand))
}

fn argument_of(json: Value) -> Result<Bytes, Problem> {
    let bytes = match json {
        Value::String(text) => Some(text.into()),
        // Other numbers would not keep their digits.
        Value::Number(number) if !number.is_f64() => Some(number.to_string().into()),
        Value::Object(fields) if fields.len() == 1 => {
            fields.get("base64").and_then(|text| STANDARD.decode(text.as_str()?).ok()).map(Bytes::from)
        }
        _ => None,
    };
    bytes.ok_or_else(|| {
        Problem::invalid(
            r#"an argument must be a string, a whole number, or {"base64": "…"} with valid base64"#,
        )
    })
}

/// Returns the operator of a condition. The error is for the user.
pub fn operator(text: &[u8]) -> Result<&'static str, String> {
    let known = OPERATORS.into_iter().find(|operator| operator.as_bytes() == text);
    known.ok_or_else(|| format!("the operator of a condition must be one of: {}", OPERATORS.join(" ")))
}

/// Returns the transaction of these conditions and Redis commands. The error is for the user.
pub fn new(
    database: Database,
    conditions: Vec<Vec<Bytes>>,
    commands: Vec<Vec<Bytes>>,
) -> Result<Transaction, String> {
    if commands.is_empty() {
        return Err("a transaction needs at least one command".to_owned());
    }
    let slot_of = |key: &Bytes| database.owner(net::slot::slot_of(key));
    let mut slots: Vec<u16> = conditions.iter().map(|condition| slot_of(&condition[1])).collect();
    let mut access = Access::Read(ReadConsistency::Linearizable);
    for (number, args) in (1..).zip(&commands) {
        let (spec, keys) = check(args).map_err(|why| format!("command {number}: {why}"))?;
        slots.extend(keys.into_iter().map(slot_of));
        if !spec.flags.contains(CommandFlags::READONLY) {
            access = Access::Write(WriteConsistency::Strong);
        }
    }
    let space = if database.is_one_shard { Space::OneShard } else { Space::Sharded };
    let namespace = database.namespace;
    let commands = conditions.into_iter().chain(commands).map(|args| ProgramCommand { namespace, args });
    let commands = space.directive().into_iter().chain(commands).collect();
    Ok(Transaction::new(Program { slot: slots[0], watched: Vec::new(), commands }, access, slots))
}

/// Returns the description and the keys of a command, or why it cannot be in a transaction. The error is for the user.
pub fn check(args: &[Bytes]) -> Result<(&'static CommandSpec, Vec<&Bytes>), String> {
    let wrong = |why: String| why.trim_start_matches("ERR ").to_owned();
    let spec = spec_of(args).map_err(wrong)?;
    let keys = Vec::from_iter(table::keys(spec, args).map_err(|error| wrong(error.to_string()))?);
    if keys.is_empty() || spec.name == "spublish" {
        return Err(format!("'{}' has no keys; send it with a Redis client", spec.name));
    }
    Ok((spec, keys))
}

/// Looks a command up. Of RingKV's own commands, a user may only ask for a version.
fn spec_of(args: &[Bytes]) -> Result<&'static CommandSpec, String> {
    let spec = match args {
        [] => return Err("it is empty; give a name, a key and further arguments".to_owned()),
        [name, rest @ ..] if name.eq_ignore_ascii_case(VERSION.as_bytes()) => {
            let spec = table::lookup(name).filter(|_| rest.len() == 1);
            spec.ok_or_else(|| format!("{VERSION} takes one key"))?
        }
        _ => table::resolve(args)?,
    };
    let is_excluded = |category: &String| ["@scripting", "@transaction"].contains(&category.as_str());
    match spec.acl_categories.iter().any(is_excluded) {
        true => Err(format!("'{}' cannot be in this transaction; send it with a Redis client", spec.name)),
        false => Ok(spec),
    }
}

/// Returns the error of a transaction that had no effect because it met a limit.
pub fn discarded(replies: &[Reply]) -> Option<&str> {
    match replies.first() {
        Some(Reply::Error(why)) if why.starts_with(Replies::DISCARDED) => why.strip_prefix("EXECABORT "),
        _ => None,
    }
}

/// Converts a reply to JSON. `binary` converts a string that is not UTF-8.
pub fn json_of(reply: &Reply, binary: fn(&[u8]) -> Value) -> Value {
    let convert = |reply: &Reply| json_of(reply, binary);
    match reply {
        Reply::Null | Reply::NullArray => Value::Null,
        Reply::Simple(text) => text.as_ref().into(),
        Reply::BigNumber(digits) => digits.as_str().into(),
        Reply::Error(why) => json!({ "error": why }),
        Reply::Integer(number) => (*number).into(),
        Reply::Double(number) if number.is_finite() => (*number).into(),
        Reply::Double(number) => resp::double(*number).into(),
        Reply::Boolean(is_true) => (*is_true).into(),
        Reply::Bulk(bytes) | Reply::Verbatim { text: bytes, .. } => {
            str::from_utf8(bytes).map_or_else(|_| binary(bytes), Value::from)
        }
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => items.iter().map(convert).collect(),
        // The names in a map need not be text.
        Reply::Map(pairs) => {
            pairs.iter().map(|(name, value)| json!([convert(name), convert(value)])).collect()
        }
    }
}

/// Converts a string that is not UTF-8 as HTTP does.
pub(super) fn base64_of(bytes: &[u8]) -> Value {
    json!({ "base64": STANDARD.encode(bytes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_write_make_a_write() {
        let access = |body: &str| of_json(body.as_bytes(), Space::Sharded).unwrap().0.access;
        assert!(matches!(access(r#"{"then": [["get", "a"], ["ringkv.version", "a"]]}"#), Access::Read(_)));
        assert!(matches!(access(r#"{"then": [["GET", "a"], ["GETDEL", "a"]]}"#), Access::Write(_)));
    }

    #[test]
    fn invalid_transactions_get_advice() {
        let condition = |fields: &str| format!(r#"{{"if": [{{{fields}}}], "then": [["GET", "a"]]}}"#);
        let command = |args: &str| format!(r#"{{"then": [["GET", "a"], [{args}]]}}"#);
        for (body, status, words) in [
            (r#"{"then": []}"#.to_owned(), 400, "at least one command"),
            (r#"{"then": [["GET", "a"]], "else": []}"#.to_owned(), 400, "unknown field `else`"),
            (r#"{"then": [["GET", "a"]], "namespace": 16}"#.to_owned(), 400, "from 0 to 15"),
            (condition(r#""key": "a""#), 400, "either `version` or `value`"),
            (condition(r#""key": "a", "version": 1, "value": "v""#), 400, "either `version` or `value`"),
            (condition(r#""version": 1"#), 400, "either `key` or `key_base64`"),
            (condition(r#""key": "a", "version": 1, "operator": "<=""#), 400, "one of: = != < >"),
            (command(""), 400, "command 2: it is empty"),
            (command(r#""SET", "a""#), 400, "command 2: wrong number of arguments"),
            (command(r#""SET", "a", 0.1"#), 400, "a whole number"),
            (command(r#""SET", "a", {"base64": "!"}"#), 400, "valid base64"),
            (command(r#""FLUSHALL""#), 400, "has no keys"),
            (command(r#""EVAL", "return 1", 1, "a""#), 400, "cannot be in this transaction"),
            (command(r#""WATCH", "a""#), 400, "cannot be in this transaction"),
            (command(r#""RINGKV.FLUSH", "a""#), 400, "unknown command"),
            (command(r#""RINGKV.VERSION""#), 400, "takes one key"),
            (command(&format!(r#""DEL"{}"#, ",1".repeat(200_000))), 413, "divide it"),
            (command(&",".repeat(600_000)), 413, "divide it"),
        ] {
            let reply = of_json(body.as_bytes(), Space::Sharded).unwrap_err().into_reply();
            let text = String::from_utf8_lossy(&reply.body);
            assert!(reply.status == status && text.contains(words), "{words}: {text}");
        }
        assert_eq!(elements_of(br#"[["a,\"[", "\\"], {}]"#), 5);
    }

    #[test]
    fn replies_keep_their_types() {
        let pairs = vec![(Reply::bulk(&b"\xff"[..]), Reply::Double(f64::INFINITY))];
        let reply = Reply::Array(vec![Reply::OK, Reply::Null, Reply::Double(0.5), Reply::Map(pairs)]);
        assert_eq!(json_of(&reply, base64_of), json!(["OK", null, 0.5, [[{ "base64": "/w==" }, "inf"]]]));
    }

    #[test]
    fn only_a_limit_discards_a_transaction() {
        let at_limit = [Replies::discarded("lrange", "too long")];
        assert!(discarded(&at_limit).is_some_and(|why| why.ends_with("'lrange': too long")));
        assert_eq!(discarded(&[Reply::error("WRONGTYPE")]), None);
    }
}
