//! Transfers of 1 between two accounts, each in one transaction.

use net::resp::Value;

use super::{RedisLoad, Request, word};
use crate::random::Random;

/// The first balance. No run empties it, so a balance of -1 shows that the account was missing.
const BALANCE: &str = "1000000000000";

/// Returns the command that creates an account.
pub fn fill(load: RedisLoad, number: u64) -> Request {
    Request::new(tag(load, number), vec![word("SET"), account(load, number), word(BALANCE)])
}

/// Returns a transfer from the account `from` to another of so many `accounts`.
pub fn request(load: RedisLoad, from: u64, accounts: u64, random: &mut Random) -> Request {
    let to = match load {
        RedisLoad::TransferSlot => from ^ 1,
        RedisLoad::TransferHot => u64::from(from == 0),
        _ => (from + 1 + random.below((accounts - 1).max(1))) % accounts,
    };
    let change = |name, number| vec![word(name), account(load, number), word("1")];
    Request {
        before: [vec![word("MULTI")], change("DECRBY", from), change("INCRBY", to)].map(Value::Array).into(),
        if_missing: Some(Value::Integer(-1)),
        ..Request::new(tag(load, from), vec![word("EXEC")])
    }
}

/// Returns the number in the hash tag of an account.
fn tag(load: RedisLoad, number: u64) -> u64 {
    if load == RedisLoad::TransferSlot { number & !1 } else { number }
}

fn account(load: RedisLoad, number: u64) -> Value {
    let tag = tag(load, number);
    load.key(tag, if tag == number { ":0" } else { ":1" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_load_chooses_its_second_account() {
        let mut random = Random::new(1, 0);
        let mut keys = |load, from| {
            let request = request(load, from, 1000, &mut random);
            [1, 2].map(|at| match &request.before[at] {
                Value::Array(words) => words[1].clone(),
                other => panic!("{other:?} is no command"),
            })
        };
        let [even, odd, hot] =
            ["account:{000000000584}:0", "account:{000000000584}:1", "account:{000000000000}:0"].map(word);
        assert_eq!(keys(RedisLoad::TransferSlot, 585), [odd, even.clone()]);
        assert_eq!(keys(RedisLoad::TransferHot, 584), [even, hot]);
        for load in [RedisLoad::Transfer, RedisLoad::TransferSlot, RedisLoad::TransferHot] {
            assert!((0..1000).map(|from| keys(load, from)).all(|[from, to]| from != to), "{load:?}");
        }
    }
}
