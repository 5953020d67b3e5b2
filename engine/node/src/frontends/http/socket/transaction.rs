//! Runs a transaction, if the user may run all its commands.

use net::protocol::ReadConsistency;
use net::transport::keys;
use serde_json::json;

use super::authorize::denied;
use super::pages::failed;
use super::redirect::RedirectRequest;
use crate::access::Caller;
use crate::core::Busy;
use crate::driver::client_memory::{Budget, Reserving};
use crate::driver::gateway::Gateway;
use crate::frontends::http::reply::{Problem, Reply};
use crate::frontends::http::transaction::{base64_of, discarded, json_of, of_json};

/// Memory of a parsed argument, which may have had only two bytes in the body.
const ARGUMENT_BYTES: usize = 128;

pub(super) async fn answer(
    gateway: &Gateway,
    mut caller: Caller,
    body: &[u8],
    redirect_request: RedirectRequest<'_>,
) -> Result<Reply, Problem> {
    let (transaction, namespace) = of_json(body, redirect_request.space)?;
    caller.check(|user| user.check_op(&transaction.clone().with_directive(), namespace)).map_err(denied)?;
    redirect_request.redirect_slot(gateway, transaction.slots.last, ReadConsistency::Linearizable)?;
    let bytes = transaction.program.pieces().map(|it| ARGUMENT_BYTES + it.len()).sum();
    let memory = Budget::new(gateway.node_state(), gateway.config()).reserve(Reserving::Transaction, bytes);
    let _memory = memory.ok_or_else(|| Problem::refused(&Busy::Memory.refusal()))?;
    let Some(replies) = keys::transact(gateway, transaction).await.map_err(failed)? else {
        let message = "a condition is false, nothing was changed; read the keys again";
        return Err(Problem::new(412, "mismatch", message));
    };
    if let Some(why) = discarded(&replies) {
        return Err(Problem::new(413, "too_large", why));
    }
    let replies: Vec<_> = replies.iter().map(|reply| json_of(reply, base64_of)).collect();
    Ok(Reply::json(200, &json!({ "replies": replies })))
}
