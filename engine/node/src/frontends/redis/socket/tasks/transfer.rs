//! Sends the requests of a [`Transfer`].

use std::rc::Rc;
use std::time::{Duration, Instant};

use net::resp::Value;

use crate::driver::gateway::{Mode, Receipts};
use crate::frontends::redis::socket::RedisServer;
use crate::frontends::redis::socket::answers::failed;
use crate::transaction::Transfer;

const CONTENDED: &str = "TRYAGAIN not executed, because other clients keep changing the key";

/// Returns the reply of the command.
pub(crate) async fn run(server: Rc<RedisServer>, transfer: Transfer, receipts: Option<Receipts>) -> Value {
    let (gateway, slot) = (&server.gateway, transfer.slot());
    let deadline = Instant::now() + Duration::from_millis(gateway.config().limits.request_timeout_ms);
    let send = async |op| {
        let shard = gateway.shard_of_slot(slot);
        let call = match &receipts {
            Some(receipts) => gateway.call_for_receipt(receipts, Mode::Proxy, 0, shard, op),
            None => gateway.call(Mode::Proxy, 0, shard, op),
        };
        call.await.map_err(|error| failed(&error, slot, &server))
    };
    let attempt =
        async || Ok(Transfer::on_written(send(transfer.on_read(send(transfer.read()).await?)?).await?));
    while Instant::now() < deadline {
        if let Ok(Some(reply)) | Err(reply) = attempt().await {
            return reply;
        }
    }
    Value::error(CONTENDED)
}
