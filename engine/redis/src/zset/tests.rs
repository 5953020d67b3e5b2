//! Tests of sorted sets, and of the GEO and HyperLogLog commands. The replies are those of Redis 7.0.15.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::memory::Memory;
use crate::tests::collections::check;
use crate::tree::use_tiny_pages;

#[test]
fn sorted_set_replies_are_those_of_redis() {
    let script = "ZADD z 1 a 2 b 0x3 c inf d => :4
        ZADD z GT CH 0 a 2.5 b => :1
        ZADD z 1 e 1e999 f => -ERR value is not a valid float
        ZINCRBY z -inf d => -ERR resulting score is not a number (NaN)
        ZRANGE z +inf (1 BYSCORE REV LIMIT 1 5 WITHSCORES => *4 c 3 b 2.5
        ZRANGE z (a [c BYLEX => *2 b c
        SADD s a d x => :3
        ZINTER 2 z s WEIGHTS 0 2 WITHSCORES => *4 d 0 a 2
        ZDIFFSTORE z 2 z s => :2
        BZPOPMAX none z 0 => *3 z c 3
        ZMPOP 1 z MIN COUNT 9 => *2 z *1 *2 b 2.5
        EXISTS z => :0";
    check(&mut Memory::new(), script);
}

#[test]
fn geo_replies_are_those_of_redis() {
    let script = "GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania => :2
        GEODIST g Palermo Catania km => 166.2742
        GEOHASH g Palermo => *1 sqc8b49rny0
        GEOPOS g Palermo none => *2 *2 13.36138933897018433 38.11555639549629859 *-1
        GEORADIUS g 15 37 200 km WITHDIST COUNT 1 => *1 *2 Catania 56.4413
        GEOSEARCH g FROMMEMBER Palermo BYBOX 400 100 km => *1 Palermo";
    check(&mut Memory::new(), script);
}

#[test]
fn hyperloglog_counts_as_redis_does() {
    let mut memory = Memory::new();
    for (key, count) in [("sparse", 1000), ("dense", 20_000)] {
        let elements: String = (0..count).map(|number| format!(" {}{number}", &key[..1])).collect();
        memory.line(&format!("PFADD {key}{elements}"));
    }
    let script = "PFCOUNT sparse => :1003
        STRLEN sparse => :1894
        PFCOUNT dense => :19978
        PFADD dense d7 => :0
        PFCOUNT sparse dense => :20942
        PFMERGE sparse dense => +OK
        PFCOUNT sparse => :20942
        STRLEN sparse => :12304";
    check(&mut memory, script);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn sorted_set_equals_its_model(steps in prop::collection::vec((0..8_u8, 0..60_usize, -5..5_i32), 200)) {
        use_tiny_pages();
        let (mut memory, mut model) = (Memory::new(), BTreeMap::new());
        for (action, number, score) in steps {
            // Long members with a common start are compared through their own rows.
            let member = format!("{}{number}", "m".repeat(number % 3 * 700));
            match action {
                0 => drop((memory.line(&format!("ZREM z {member}")), model.remove(&member))),
                1 => {
                    memory.line(&format!("ZREMRANGEBYSCORE z ({} {score}", score - 1));
                    model.retain(|_, other| *other != score);
                }
                _ => drop((memory.line(&format!("ZADD z {score} {member}")), model.insert(member.clone(), score))),
            }
            let mut sorted: Vec<_> = model.iter().map(|(member, score)| (score, member)).collect();
            sorted.sort();
            let rank = sorted.iter().position(|(_, other)| **other == member);
            prop_assert_eq!(memory.line(&format!("ZRANK z {member}")), rank.map_or(Value::Null, |rank| length(rank as u64)));
            let members = sorted.into_iter().map(|(_, member)| Value::bulk(member.clone()));
            prop_assert_eq!(memory.line("ZRANGE z 0 -1"), Value::Array(members.collect()));
        }
    }
}

#[test]
fn random_members_have_their_scores_and_no_order() {
    let mut memory = Memory::new();
    memory.line(&format!("ZADD z{}", (0..3000).map(|it| format!(" {it} m{it}")).collect::<String>()));
    let Value::Array(pairs) = memory.line("ZRANDMEMBER z -5000 WITHSCORES") else { panic!("no array") };
    let mut scores = Vec::new();
    for pair in pairs {
        let Value::Array(pair) = pair else { panic!("{pair:?}") };
        let [Value::Bulk(member), Value::Double(score)] = &pair[..] else { panic!("{pair:?}") };
        assert_eq!(*member, format!("m{score}"));
        scores.push(*score);
    }
    assert!(scores.len() == 5000 && !scores.is_sorted());
}
