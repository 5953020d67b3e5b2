//! `SCRIPT` and `FUNCTION`. They concern the whole cluster, so every node and port answers them.

use std::rc::Rc;

use bytes::Bytes;
use net::protocol::Op;
use net::resp::Value;
use net::slot::SLOT_COUNT;

use crate::driver::gateway::{Gateway, GatewayError, Mode, Receipts};
use crate::frontends::redis::Call;
use crate::frontends::redis::scripts::Task;
use crate::frontends::redis::socket::RedisServer;
use crate::frontends::redis::socket::answers::failed;
use crate::pipeline::answered;
use crate::scripting::library::{self, NO_LIBRARY};
use crate::scripting::request::NOT_BUSY;
use crate::scripting::{OUTSIDE, SLOT_MARK};

/// Runs a command, and returns its reply.
pub(super) async fn run(server: Rc<RedisServer>, cluster: bool, task: Task) -> Value {
    let (gateway, writes) = (&server.gateway, task.writes());
    let reply = match &task.spec.name[..] {
        "script|exists" => gateway.scripts_exist(&task.args[2..]).await.map(|found| {
            Value::Array(found.into_iter().map(|exists| Value::Integer(exists.into())).collect())
        }),
        "script|kill" | "function|kill" => {
            gateway.kill_scripts().await.map(|killed| if killed { Value::OK } else { Value::error(NOT_BUSY) })
        }
        name @ ("function|load" | "function|restore" | "function|delete") if cluster => {
            change_once(gateway, name, task.args).await
        }
        name => gateway.call_library(name, task.args, writes).await,
    };
    reply.unwrap_or_else(|error| failed(&error, 0, &server))
}

/// Runs a script that declares no keys. If it uses one, it has no effect, and runs again in the slot of that key.
pub(crate) async fn run_keyless(server: Rc<RedisServer>, call: Call, receipts: Option<Receipts>) -> Value {
    let run = async |slot: u16| {
        let mut op = call.op.clone();
        if let Op::Execute { program, .. } = &mut op {
            program.slot = slot;
        }
        let (gateway, shard) = (&server.gateway, server.gateway.shard_of_slot(slot));
        let answer = match &receipts {
            Some(receipts) => {
                gateway.call_for_receipt(receipts, Mode::Proxy, call.namespace, shard, op).await
            }
            None => gateway.call(Mode::Proxy, call.namespace, shard, op).await,
        };
        answer.map_or_else(|error| failed(&error, slot, &server), |it| answered(call.shape, it).into_value())
    };
    let reply = run(call.slot).await;
    let text = if let Value::Error(text) = &reply { &text[..] } else { "" };
    match text.strip_prefix(OUTSIDE).and_then(|rest| rest.strip_prefix(SLOT_MARK)?.parse().ok()) {
        Some(slot @ ..SLOT_COUNT) => run(slot).await,
        _ => reply,
    }
}

/// Changes the libraries, and also succeeds if the change was made before. A cluster client sends the command to every node,
/// because each node of Redis has its own libraries.
async fn change_once(gateway: &Gateway, name: &str, args: Vec<Bytes>) -> Result<Value, GatewayError> {
    let argument = args[2].clone();
    let reply = gateway.call_library(name, args, true).await?;
    match &reply {
        Value::Error(text) if text.starts_with(NO_LIBRARY) => Ok(Value::OK),
        Value::Error(text) if text.ends_with("already exists") => {
            let command = ["FUNCTION", "DUMP"].map(Bytes::from).into();
            let dump = gateway.call_library("function|dump", command, false).await?;
            Ok(match dump {
                Value::Bulk(dump) if library::is_loaded(name, &argument, &dump) => match name {
                    "function|load" => script::library_name(&argument).map_or(reply, Value::bulk),
                    _ => Value::OK,
                },
                _ => reply,
            })
        }
        _ => Ok(reply),
    }
}
