//! The subscriptions of a session, and the commands of publish/subscribe that need no shard.

use std::collections::BTreeSet;

use bytes::Bytes;
use net::resp::{Value, Version};

use super::Action;
use super::session::{Node, Replies, Session, is_subscription};
use super::values::number;
use crate::driver::messages::{CHANNEL_BYTES_MAX, Letter, PATTERN_BYTES_MAX, Topic};
use crate::machine::redis::table::CommandSpec;

/// Memory of a subscription in the session and in the node's tables, in addition to its name.
const SUBSCRIPTION_BYTES: usize = 512;
const TOO_MANY: &str =
    "ERR the subscriptions of a connection may take half of limits.client_bytes_max; use patterns";

/// A change of a session's subscriptions. The connection applies it when all earlier commands are answered.
#[derive(Debug)]
pub(crate) enum Change {
    Subscribe(Topic, Vec<Bytes>),
    /// Without names: all of them.
    Unsubscribe(Topic, Vec<Bytes>),
    /// `RESET`.
    Reset,
}

/// The names to which a session has subscribed.
#[derive(Debug, Default)]
pub(crate) struct Subscriber {
    names: [BTreeSet<Bytes>; 3],
    bytes: usize,
}

impl Subscriber {
    /// True if there is any subscription.
    pub fn is_active(&self) -> bool {
        self.bytes > 0
    }

    /// Returns the memory of the subscriptions.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of subscriptions of each [`Topic`].
    pub fn counts(&self) -> [usize; 3] {
        self.names.each_ref().map(BTreeSet::len)
    }

    pub fn has_channel(&self, channel: &[u8]) -> bool {
        self.names[Topic::Channel as usize].contains(channel)
    }

    /// Returns all subscriptions.
    pub fn all(&self) -> impl Iterator<Item = (Topic, &Bytes)> {
        Topic::ALL
            .into_iter()
            .zip(&self.names)
            .flat_map(|(topic, names)| names.iter().map(move |it| (topic, it)))
    }

    /// Returns the subscriptions that were added or removed, and the confirmations for the client.
    pub fn apply(&mut self, change: Change) -> (Vec<(Topic, Bytes)>, Vec<Value>) {
        let (topic, names, is_added) = match change {
            Change::Subscribe(topic, names) => (topic, names, true),
            Change::Unsubscribe(topic, names) if names.is_empty() => {
                (topic, self.names[topic as usize].iter().cloned().collect(), false)
            }
            Change::Unsubscribe(topic, names) => (topic, names, false),
            Change::Reset => {
                let removed = std::mem::take(self).all().map(|(topic, name)| (topic, name.clone())).collect();
                return (removed, Vec::new());
            }
        };
        let (mut changed, mut confirmations) = (Vec::new(), Vec::new());
        if names.is_empty() {
            confirmations.push(self.confirmation(topic, is_added, Value::Null));
        }
        for name in names {
            let (known, bytes) = (&mut self.names[topic as usize], SUBSCRIPTION_BYTES + name.len());
            if if is_added { known.insert(name.clone()) } else { known.remove(&name) } {
                self.bytes = if is_added { self.bytes + bytes } else { self.bytes - bytes };
                changed.push((topic, name.clone()));
            }
            confirmations.push(self.confirmation(topic, is_added, Value::Bulk(name)));
        }
        (changed, confirmations)
    }

    fn confirmation(&self, topic: Topic, is_added: bool, name: Value) -> Value {
        let [channels, patterns, shard_channels] = self.counts();
        let (words, count) = match topic {
            Topic::Channel => (["unsubscribe", "subscribe"], channels + patterns),
            Topic::Pattern => (["punsubscribe", "psubscribe"], channels + patterns),
            Topic::ShardChannel => (["sunsubscribe", "ssubscribe"], shard_channels),
        };
        Value::Push(vec![Value::bulk(words[usize::from(is_added)]), name, number(count)])
    }
}

impl Session {
    /// Returns the action for a command that changes subscriptions, or that a subscriber runs differently.
    pub(super) fn subscription(
        &mut self,
        spec: &'static CommandSpec,
        args: &[Bytes],
        node: &dyn Node,
    ) -> Option<Action> {
        if is_subscription(spec) {
            // The connection could count this memory only after the node has spent it.
            let held = if spec.name.ends_with("unsubscribe") { 0 } else { self.subscriber.bytes };
            let added: usize = args[1..].iter().map(|name| SUBSCRIPTION_BYTES + name.len()).sum();
            if held + added > node.client_bytes_max() / 2 {
                return Some(Value::error(TOO_MANY).into());
            }
        }
        // A subscription must not keep the receive buffer.
        let names = || args[1..].iter().map(|name| Bytes::copy_from_slice(name)).collect();
        let subscribe = |topic| {
            let bytes_max = if topic == Topic::Pattern { PATTERN_BYTES_MAX } else { CHANNEL_BYTES_MAX };
            if args.iter().any(|name| name.len() > bytes_max) {
                return Value::error(format!("ERR '{}' takes names of at most {bytes_max} bytes", spec.name))
                    .into();
            }
            Action::PubSub(Change::Subscribe(topic, names()))
        };
        Some(match &spec.name[..] {
            "subscribe" => subscribe(Topic::Channel),
            "psubscribe" => subscribe(Topic::Pattern),
            "ssubscribe" => subscribe(Topic::ShardChannel),
            "unsubscribe" => Action::PubSub(Change::Unsubscribe(Topic::Channel, names())),
            "punsubscribe" => Action::PubSub(Change::Unsubscribe(Topic::Pattern, names())),
            "sunsubscribe" => Action::PubSub(Change::Unsubscribe(Topic::ShardChannel, names())),
            "reset" => {
                // The connection resets the rest when it has sent the earlier messages, to this user and in this protocol.
                self.replies = Replies::All;
                Action::PubSub(Change::Reset)
            }
            // In RESP3, a client can tell messages from replies.
            _ if self.version == Version::Resp3 => return None,
            "ping" if args.len() <= 2 => {
                let text = args.get(1).cloned().unwrap_or_default();
                Value::Array(vec![Value::bulk("pong"), Value::Bulk(text)]).into()
            }
            "ping" | "quit" => return None,
            name => Value::error(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                 in this context"
            ))
            .into(),
        })
    }

    /// True if the user still exists, and may use all the channels and patterns that the session has subscribed to.
    pub(super) fn may_stay_subscribed(&mut self) -> bool {
        let Some(user) = self.caller.user() else { return false };
        self.subscriber.all().all(|(topic, name)| user.has_channel(name, topic == Topic::Pattern))
    }
}

/// Returns what the subscriber gets for a message.
pub(super) fn push_of(letter: &Letter) -> Value {
    let (channel, payload) = (letter.message.channel.clone(), letter.message.payload.clone());
    let words = match &letter.pattern {
        Some(pattern) => vec!["pmessage".into(), pattern.clone(), channel, payload],
        None if letter.message.is_sharded => vec!["smessage".into(), channel, payload],
        None => vec!["message".into(), channel, payload],
    };
    Value::Push(words.into_iter().map(Value::Bulk).collect())
}

/// Returns the reply of PUBLISH or SPUBLISH.
pub(super) fn receivers(node: &dyn Node, channel: &[u8], is_sharded: bool) -> i64 {
    node.registry().messages().receivers(channel, is_sharded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmations_count_shard_channels_apart() {
        let mut subscriber = Subscriber::default();
        let mut counts = |change| -> (usize, Vec<Value>) {
            let (changed, confirmations) = subscriber.apply(change);
            let last = |it| if let Value::Push(mut fields) = it { fields.pop() } else { None };
            (changed.len(), confirmations.into_iter().filter_map(last).collect())
        };
        let names = |names: &[&'static str]| names.iter().map(|name| Bytes::from(*name)).collect();
        for (change, changed, expected) in [
            (Change::Subscribe(Topic::Channel, names(&["a", "a", "b"])), 2, &[1, 1, 2][..]),
            (Change::Subscribe(Topic::Pattern, names(&["a"])), 1, &[3]),
            (Change::Subscribe(Topic::ShardChannel, names(&["a"])), 1, &[1]),
            (Change::Unsubscribe(Topic::Channel, names(&["c"])), 0, &[3]),
            (Change::Unsubscribe(Topic::Channel, Vec::new()), 2, &[2, 1]),
            (Change::Unsubscribe(Topic::Channel, Vec::new()), 0, &[1]),
            (Change::Reset, 2, &[]),
        ] {
            assert_eq!(counts(change), (changed, expected.iter().map(|it| Value::Integer(*it)).collect()));
        }
        assert!(!subscriber.is_active());
    }
}
