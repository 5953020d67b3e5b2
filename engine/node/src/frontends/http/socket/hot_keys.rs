//! `/v1/hot-keys`: the busiest keys of this node, as far as the user may know their names.

use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::access::Caller;
use crate::driver::gateway::Gateway;
use crate::driver::hot_keys::HotKey;
use crate::frontends::http::reply::Reply;
use crate::frontends::http::scan::put_bytes;
use crate::machine::directive::Space;

pub(super) fn answer(gateway: &Gateway, mut caller: Caller) -> Reply {
    let hot_keys = gateway.node_state().loads.hot_keys().into_iter();
    Reply::json(200, &visible(gateway.config().node.id, hot_keys, &mut caller))
}

/// Lists the keys that the user may scan and read. The others are only counted. That
/// is no denial, because the status page asks every second.
pub(super) fn visible(node: u64, hot_keys: impl Iterator<Item = HotKey>, caller: &mut Caller) -> Value {
    let user = caller.scanning_user();
    let (mut keys, mut hidden) = (Vec::new(), 0_u32);
    for hot in hot_keys {
        let key = Bytes::from(hot.key);
        if user.is_none_or(|user| !user.may_know(Some(hot.namespace), &key)) {
            hidden += 1;
            continue;
        }
        let mut fields = Map::new();
        put_bytes(&mut fields, "key", &key);
        fields.insert("truncated".to_owned(), hot.is_truncated.into());
        fields.insert("namespace".to_owned(), hot.namespace.into());
        fields.insert("one_shard".to_owned(), (hot.space == Space::OneShard).into());
        fields.insert("shard".to_owned(), hot.shard.into());
        fields.insert("requests_per_s".to_owned(), hot.requests_per_s.into());
        keys.push(Value::Object(fields));
    }
    json!({ "node": node, "keys": keys, "hidden": hidden })
}
