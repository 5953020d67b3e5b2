//! Settings of the whole cluster, which operators change while it runs.
//!
//! To add a setting, add it to [`ALL`], and refuse it below the next feature level. A setting at its default has no entry. So a default must
//! keep the behaviour of earlier releases, and must never change.

use std::time::Duration;

use net::map::{ClusterMap, META_SHARD, SettingChange, ShardInfo};
use net::notation;
use net::protocol::{Assignment, Refusal};
use raft::mutation::Mutation;

use super::backup;
use super::level;
use super::notifications::Flags;
use super::placement::copies;
use super::replicas;
use super::topology::{ChangeError, ChangeKind};
use crate::width::usize_of;

pub const OFF: &str = "off";
/// Limit on the length of a value.
const VALUE_BYTES_MAX: usize = 256;

/// The name under which the number of replicas is set. The plan of each shard has that number.
pub const REPLICAS: &str = "replicas";

/// A setting.
#[derive(Debug)]
pub struct Setting {
    pub name: &'static str,
    pub about: &'static str,
    default: &'static str,
    least: &'static str,
    parse: fn(&str) -> Result<u64, String>,
}

/// In nanoseconds.
pub const REMOVE_AFTER: Setting = Setting {
    name: "remove-after",
    about: "time without contact after which a node is replaced and removed",
    default: OFF,
    // A healthy node must never be silent for so long.
    least: "10s",
    parse: nanoseconds,
};

pub const SPLIT_BYTES: Setting = Setting {
    name: "split-bytes",
    about: "size above which a shard is split",
    default: OFF,
    least: "1B",
    parse: notation::size_bytes,
};

/// In nanoseconds.
pub const SPLIT_INTERVAL: Setting = Setting {
    name: "split-interval",
    about: "least time between two automatic splits",
    default: "10m",
    least: "1s",
    parse: nanoseconds,
};

/// The bits of [`Flags`].
pub const NOTIFICATIONS: Setting = Setting {
    name: "notify-keyspace-events",
    about: "the keyspace notifications of Redis, in its letters",
    default: OFF,
    least: "",
    parse: |text| Flags::parse(text).map(|flags| flags.0),
};

/// In nanoseconds.
pub const IDLE_TIMEOUT: Setting = Setting {
    name: "idle-timeout",
    about: "time without a command after which a Redis connection is closed",
    default: OFF,
    least: "1s",
    parse: nanoseconds,
};

/// See [`leader_zones`].
const LEADER_ZONES: Setting = Setting {
    name: "leader-zones",
    about: "the zones whose nodes lead the shards, separated by commas",
    default: OFF,
    least: "",
    parse: |_| Ok(0),
};

pub const ALL: [&Setting; 6] =
    [&REMOVE_AFTER, &SPLIT_BYTES, &SPLIT_INTERVAL, &NOTIFICATIONS, &IDLE_TIMEOUT, &LEADER_ZONES];

/// True if some zones should have the leaders, and this node is in none of them.
pub fn is_far(map: &ClusterMap, node: u64) -> bool {
    let (zones, zone) = (leader_zones(map), map.node(node).and_then(|node| node.zone.as_ref()));
    !zones.is_empty() && zone.is_none_or(|zone| !zones.contains(zone))
}

/// Returns the zones that should have the leaders; none if any may.
pub(super) fn leader_zones(map: &ClusterMap) -> Vec<String> {
    let text = Some(LEADER_ZONES.text(map)).filter(|text| *text != OFF);
    text.into_iter().flat_map(|text| text.split(',')).map(|zone| zone.trim().to_owned()).collect()
}

fn nanoseconds(text: &str) -> Result<u64, String> {
    let time = notation::duration(text, Duration::from_secs(1))?;
    u64::try_from(time.as_nanos()).map_err(|_| format!("`{text}` is too long"))
}

impl Setting {
    /// Returns the value as the operator wrote it, or the default.
    pub fn text<'a>(&self, map: &'a ClusterMap) -> &'a str {
        map.settings.values.get(self.name).map_or(self.default, String::as_str)
    }

    /// Returns the value; `None` if the setting is off.
    pub fn get(&self, map: &ClusterMap) -> Option<u64> {
        let text = self.text(map);
        if text == OFF { None } else { (self.parse)(text).ok() }
    }

    /// Checks a value other than the default. The error says what to write.
    fn check(&self, value: &str) -> Result<(), String> {
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("a value may have at most {VALUE_BYTES_MAX} bytes"));
        }
        match (self.parse)(value)? {
            number if number < (self.parse)(self.least)? => Err(format!(
                "the value must be at least {}; `{}` restores the default",
                self.least, self.default
            )),
            // A forgotten unit would remove nodes or split shards, and neither can be undone.
            _ if !self.least.is_empty() && value.ends_with(|last: char| last.is_ascii_digit()) => {
                Err(format!("`{value}` needs a unit"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the change of the map; `None` if it would have no effect. `answering` is the number of nodes that could take
/// a replica now.
pub fn change(
    request: &Assignment,
    map: &ClusterMap,
    answering: usize,
) -> Result<Option<ChangeKind>, Refusal> {
    let text = request.value.trim();
    if request.name == REPLICAS {
        return change_replicas(request, map, answering);
    }
    if request.name == backup::NAME {
        return backup::change(map, text);
    }
    let Some(setting) = ALL.into_iter().find(|setting| setting.name == request.name) else {
        let names = ALL.map(|setting| setting.name).join(", ");
        return Err(Refusal::Invalid { why: format!("there is no such setting; choose one of: {names}") });
    };
    let value = Some(text).filter(|value| *value != setting.default);
    if let Some(Err(why)) = value.map(|value| setting.check(value)) {
        return Err(Refusal::Invalid { why: format!("{}: {why}", setting.name) });
    }
    let is_missing = |zone: &&str| !map.nodes.iter().any(|node| node.zone.as_deref() == Some(zone.trim()));
    let zones = value.filter(|_| setting.name == LEADER_ZONES.name);
    if let Some(zone) = zones.and_then(|zones| zones.split(',').find(is_missing)) {
        let why = format!("no node has the zone `{zone}`; `ringkv admin map` shows the zones");
        return Err(Refusal::Invalid { why });
    }
    let change = SettingChange::Value { name: setting.name.to_owned(), text: value.map(str::to_owned) };
    Ok((setting.text(map) != text).then_some(ChangeKind::Set(change)))
}

fn change_replicas(
    request: &Assignment,
    map: &ClusterMap,
    answering: usize,
) -> Result<Option<ChangeKind>, Refusal> {
    let Some(count) = request.value.trim().parse::<u32>().ok().filter(|count| *count > 0) else {
        return Err(Refusal::Invalid { why: "the number of replicas must be 1 or more".to_owned() });
    };
    let wanted = usize_of(count);
    if map.shards.iter().all(|shard| shard.plan.copies == count && copies(&shard.plan) == wanted) {
        // The choice keeps the number from rising when nodes join.
        let is_new = map.level >= level::GROWING_REPLICAS && map.settings.replicas != Some(count);
        return Ok(is_new.then_some(ChangeKind::Set(SettingChange::Replicas(count))));
    }
    if answering < wanted {
        let why = format!(
            "{count} replicas need {count} nodes, but only {answering} answer and are not leaving; start or add nodes first"
        );
        return Err(Refusal::Conflict { why });
    }
    let most = map.shards.iter().map(|shard| copies(&shard.plan)).max().unwrap_or(0);
    if most > wanted && !request.may_reduce && !request.dry_run {
        let why = format!(
            "this deletes replicas: shards that have {most} would keep {count}; to confirm it, add --yes"
        );
        return Err(Refusal::Conflict { why });
    }
    Ok(Some(ChangeKind::Set(SettingChange::Replicas(count))))
}

/// Sets the number of replicas of all shards, and removes the pins to another number of nodes.
pub(super) fn set_replicas(map: &mut ClusterMap, count: u32) -> Result<(), ChangeError> {
    if count == 0 {
        return Err(ChangeError::Nonsense("the number of replicas must be 1 or more"));
    }
    for ShardInfo { id, plan, .. } in &mut map.shards {
        if *id != META_SHARD || !Mutation::MetaKeepsReplicas.is_active() {
            plan.copies = count;
            plan.pinned &= plan.placed.len() == usize_of(count);
        }
    }
    replicas::choose(map, Some(count));
    Ok(())
}

#[cfg(test)]
mod tests {
    use net::protocol::ClusterOp;

    use super::*;
    use crate::cluster::topology::samples::founding;
    use crate::cluster::topology::{Change, Recent, digest};

    fn map() -> ClusterMap {
        ClusterMap { level: level::FLOOR, ..founding() }
    }

    /// Carries out a request with three answering nodes. Returns whether it has changed the map.
    fn assign(map: &mut ClusterMap, request: &Assignment) -> Result<bool, String> {
        let Some(what) = change(request, map, 3).map_err(|refusal| refusal.to_string())? else {
            return Ok(false);
        };
        let change = Change::decode(&Change { epoch: map.epoch + 1, what }.encode()).unwrap();
        assert_eq!(change.level(), level::FLOOR);
        let mut recent = Recent::of(map);
        recent.apply(map, &change).unwrap();
        assert_eq!(recent.digest(), digest(map));
        Ok(true)
    }

    #[test]
    fn setting_at_its_default_has_no_entry() {
        let mut map = map();
        assert_eq!(
            ALL.map(|setting| setting.get(&map)),
            [None, None, Some(600_000_000_000), None, None, None]
        );
        assert_eq!(assign(&mut map, &Assignment::new("split-bytes", "32GiB")), Ok(true));
        assert_eq!(assign(&mut map, &Assignment::new("split-bytes", " 32GiB")), Ok(false));
        assert_eq!((SPLIT_BYTES.get(&map), SPLIT_BYTES.text(&map)), (Some(32 << 30), "32GiB"));
        assert_eq!(assign(&mut map, &Assignment::new("split-bytes", "off")), Ok(true));
        assert!(map.entries().is_empty());
    }

    #[test]
    fn bad_requests_are_refused_with_advice() {
        for (name, value, advice) in [
            ("split", "1GiB", "choose one of: remove-after, split-bytes"),
            ("split-bytes", "32", "needs a unit"),
            ("split-bytes", "32GB", "write 32GiB"),
            ("split-interval", "off", "not a time"),
            ("remove-after", "30ms", "at least 10s; `off` restores the default"),
            ("split-bytes", "0GiB", "at least 1B"),
            ("remove-after", "999999999d", "too long"),
            ("replicas", "0", "1 or more"),
            ("replicas", "4", "only 3 answer"),
        ] {
            let why = assign(&mut map(), &Assignment::new(name, value)).unwrap_err();
            assert!(why.contains(advice), "{name} {value}: {why}");
        }
    }

    #[test]
    fn replicas_are_lowered_only_when_confirmed() {
        let mut map = map();
        let unconfirmed = |count: u32| Assignment { may_reduce: false, ..Assignment::new(REPLICAS, count) };
        assert!(assign(&mut map, &unconfirmed(1)).unwrap_err().contains("--yes"));
        assert_eq!(assign(&mut map, &Assignment::new(REPLICAS, 1)), Ok(true));
        assert_eq!(assign(&mut map, &unconfirmed(1)), Ok(false));
        map.shards[1].plan.pinned = true;
        (map.shards[2].plan.pinned, map.shards[2].plan.placed) = (true, vec![2]);
        assert!(
            assign(&mut map, &unconfirmed(2)).unwrap_err().contains("have 3 would keep 2"),
            "a pin counts"
        );
        assert_eq!(assign(&mut map, &unconfirmed(3)), Ok(true));
        let plans: Vec<_> = map.shards.iter().map(|shard| (shard.plan.copies, shard.plan.pinned)).collect();
        assert_eq!(plans, [(3, false), (3, true), (3, false)]);
        assert!(map.entries().is_empty());
    }

    #[test]
    fn settings_and_scrubs_need_the_permission_to_manage() {
        for op in [Assignment::new(REPLICAS, 1).op(), ClusterOp::Scrub {}].map(net::protocol::Op::Cluster) {
            let may = |rules| crate::access::rules::User::parse(rules).unwrap().check_op(&op, 0).is_ok();
            assert_eq!([may("on +manage"), may("on +acl|setuser +metrics")], [true, false]);
        }
    }

    #[test]
    fn requests_about_users_reach_no_setting() {
        use crate::access::users;
        use crate::config::Protection;
        let mut map = map();
        assign(&mut map, &Assignment::new("remove-after", "1h")).unwrap();
        let name = ":remove-after";
        assert!(users::set(&map, Protection::None, name, &[], None).is_err());
        assert!(users::remove(&map, Protection::None, name).is_err());
        assert_eq!(Vec::from_iter(users::all(&map, Protection::None).into_keys()), ["default"]);
    }
}
