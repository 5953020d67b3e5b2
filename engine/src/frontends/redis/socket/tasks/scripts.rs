//! `SCRIPT` and `FUNCTION`. They concern the whole cluster, so every node and port answers them.

use std::rc::Rc;

use net::resp::Value;

use crate::frontends::redis::scripts::Task;
use crate::frontends::redis::socket::RedisServer;
use crate::frontends::redis::socket::answers::{Answered, failed};
use crate::scripting::request::NOT_BUSY;

/// Runs a command, and returns its reply.
pub(in crate::frontends::redis::socket) async fn run(
    server: Rc<RedisServer>,
    _cluster: bool,
    task: Task,
) -> Answered {
    let (gateway, writes) = (&server.gateway, task.writes());
    let reply = match &task.spec.name[..] {
        "script|exists" => gateway.scripts_exist(&task.args[2..]).await.map(|found| {
            Value::Array(found.into_iter().map(|exists| Value::Integer(exists.into())).collect())
        }),
        "script|kill" | "function|kill" => {
            gateway.kill_scripts().await.map(|killed| if killed { Value::OK } else { Value::error(NOT_BUSY) })
        }
        name => gateway.call_library(name, task.args, writes).await,
    };
    Answered::Value(reply.unwrap_or_else(|error| failed(&error, 0, &server)))
}
