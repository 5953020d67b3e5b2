//! The users of a cluster, and changes to them.
//!
//! Users are part of the cluster map, so they are replicated, distributed, saved and recovered with it. Two users exist
//! without an entry in the map: `default`, and with TLS `admin`. They can be changed, but not removed.
//!
//! Invariant: the certificate of a removed user does not log in as a later user of that name, unless a rule allows that. So with
//! TLS, a removed user leaves an entry.

use std::collections::BTreeMap;

use net::map::{ClusterMap, UserInfo};
use net::protocol::Refusal;

use super::permission;
use super::rules::User;
use crate::cluster::level;
use crate::cluster::topology::ChangeKind;
use crate::config::Protection;

/// The user of clients that do not log in.
pub const DEFAULT: &str = "default";
/// The user of the certificate that `ringkv init` writes for the administrator.
pub const ADMIN: &str = "admin";

/// Limit on the length of a name; a certificate has no room for a longer one.
const NAME_BYTES_MAX: usize = 64;
/// Limit on the rules of one user, and on those of one change.
pub const USER_BYTES_MAX: usize = 8 << 10;
/// Limit on the names and rules of all users: each node saves them with every change of the map.
const ALL_BYTES_MAX: usize = 1 << 20;
/// Takes the place of the rules of a removed user.
const REMOVED: &str = "removed";
/// Limit on such entries.
pub const REMOVED_MAX: usize = 1024;
/// The entry that reaches the limit. It stays for good, because it says that any name may be that of a removed user.
const REMOVED_LAST: &str = "removed last";

/// Returns all users, including the built-in ones.
pub fn all(map: &ClusterMap, protection: Protection) -> BTreeMap<String, UserInfo> {
    let names = [DEFAULT, ADMIN].into_iter().chain(map.users.keys().map(String::as_str));
    let effective = |name: &str| {
        let info = find(map, protection, name)?;
        Some((name.to_owned(), UserInfo { rules: parse(&info, name, protection).to_string(), ..info }))
    };
    names.filter_map(effective).collect()
}

/// Checks the name of a new user. The error says what is allowed.
pub fn check_name(name: &str) -> Result<(), String> {
    // HTTP separates the name from the password with a colon.
    let is_valid = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
    match is_valid && (1..=NAME_BYTES_MAX).contains(&name.len()) {
        true => Ok(()),
        false => Err(format!(
            "a user name must have 1 to {NAME_BYTES_MAX} ASCII characters, without spaces or colons"
        )),
    }
}

/// Returns the change of the map for [`net::protocol::ClusterOp::SetUser`].
pub fn set(
    map: &ClusterMap,
    protection: Protection,
    name: &str,
    rules: &[String],
    exists: Option<bool>,
) -> Result<ChangeKind, Refusal> {
    check_name(name).map_err(invalid)?;
    let former = find(map, protection, name);
    match (exists, &former) {
        (Some(true), None) => return Err(no_user(name)),
        (Some(false), Some(_)) => {
            return Err(Refusal::Conflict { why: format!("user {name} already exists") });
        }
        _ => {}
    }
    let too_long = || {
        invalid(format!(
            "the rules are too long; the limit is {USER_BYTES_MAX} bytes per user and {ALL_BYTES_MAX} bytes for all users"
        ))
    };
    if rules.iter().map(|rule| rule.len() + 1).sum::<usize>() > USER_BYTES_MAX {
        return Err(too_long());
    }
    let mut user = former.as_ref().map(|info| parse(info, name, protection)).unwrap_or_default();
    user.no_certificates |= former.is_none() && (map.users.contains_key(name) || forgets_removed(map));
    let keeps_channels =
        user.has_all_channels() && !rules.iter().any(|rule| rule.eq_ignore_ascii_case("reset"));
    for rule in rules {
        apply(&mut user, rule)
            .map_err(|why| invalid(format!("Error in ACL SETUSER modifier '{rule}': {why}")))?;
    }
    // A user that had all channels without a rule must not lose them by another restriction.
    if keeps_channels && user.channels.is_none() && !user.is_unrestricted() {
        user.apply("allchannels").expect("a valid rule");
    }
    // No other user gets channels without a rule, whatever else it may do.
    if !keeps_channels && user.channels.is_none() && map.level >= level::STRICT_USERS {
        user.apply("resetchannels").expect("a valid rule");
    }
    check_certificates(map, name, &user, exists == Some(false))?;
    if name == DEFAULT {
        check_default(&user, protection).map_err(invalid)?;
    }
    let rules = user.to_string();
    let others = map.users.iter().filter(|(other, _)| *other != name);
    let other_bytes: usize = others.map(|(other, info)| other.len() + info.rules.len()).sum();
    if rules.len() > USER_BYTES_MAX || other_bytes + name.len() + rules.len() > ALL_BYTES_MAX {
        return Err(too_long());
    }
    let created = former.map_or(map.epoch + 1, |former| former.created);
    Ok(ChangeKind::SetUser { name: name.to_owned(), user: Some(UserInfo { created, rules }) })
}

/// Returns the change of the map for [`net::protocol::ClusterOp::RemoveUser`].
pub fn remove(map: &ClusterMap, protection: Protection, name: &str) -> Result<ChangeKind, Refusal> {
    if built_in(name, protection).is_some() {
        return Err(invalid(format!("The '{name}' user cannot be removed")));
    }
    find(map, protection, name).ok_or_else(|| no_user(name))?;
    let is_kept = matches!(protection, Protection::Tls { .. })
        && map.level >= level::STRICT_USERS
        && !forgets_removed(map);
    let count = map.users.values().filter(|info| is_removed(info)).count();
    let rules = if count + 1 < REMOVED_MAX { REMOVED } else { REMOVED_LAST };
    let user = is_kept.then(|| UserInfo { created: 0, rules: rules.to_owned() });
    Ok(ChangeKind::SetUser { name: name.to_owned(), user })
}

/// True for the entry that a removed user has left.
pub fn is_removed(info: &UserInfo) -> bool {
    info.rules.starts_with(REMOVED)
}

fn forgets_removed(map: &ClusterMap) -> bool {
    map.users.values().any(|info| info.rules == REMOVED_LAST)
}

/// Checks a user against the entries of removed ones. If it `is_added` by `ringkv user add`, it must have a way to log in.
fn check_certificates(map: &ClusterMap, name: &str, user: &User, is_added: bool) -> Result<(), Refusal> {
    if map.users.get(name).is_some_and(|info| info.rules == REMOVED_LAST) {
        return Err(Refusal::Conflict {
            why: format!("the name {name} cannot be used again; choose another"),
        });
    }
    if user.no_certificates && map.level < level::STRICT_USERS {
        return Err(invalid(format!("the rule nocerts needs feature level {}", level::STRICT_USERS)));
    }
    if user.no_certificates && is_added && !user.no_password && user.password_hashes().next().is_none() {
        return Err(Refusal::Conflict {
            why: format!(
                "the certificate of a removed user {name} may still be valid; choose another name, or add \
                 --trust-old-certificates if nobody else can have such a certificate"
            ),
        });
    }
    Ok(())
}

/// True if the users `after` may refuse a login or a request that the users `before` allow.
pub fn narrows(
    before: &BTreeMap<String, UserInfo>,
    after: &BTreeMap<String, UserInfo>,
    protection: Protection,
) -> bool {
    let names = [DEFAULT, ADMIN].into_iter().chain(before.keys().map(String::as_str));
    names.filter(|name| before.get(*name) != after.get(*name)).any(|name| {
        let Some(former) = find_in(before, protection, name) else { return false };
        let Some(present) = find_in(after, protection, name).filter(|it| it.created == former.created) else {
            return true;
        };
        let former = parse(&former, name, protection);
        former.is_enabled && !parse(&present, name, protection).includes(&former)
    })
}

/// Returns a stored user as it applies to a node. A user whose rules cannot be read is disabled.
fn parse(info: &UserInfo, name: &str, protection: Protection) -> User {
    let mut user = User::parse(&info.rules).unwrap_or_default();
    // The rules may date from before the cluster had TLS. An old `nopass` must not open it to other machines.
    user.no_password &= name != DEFAULT || protection != Protection::Tls { open: false };
    user
}

fn find(map: &ClusterMap, protection: Protection, name: &str) -> Option<UserInfo> {
    find_in(&map.users, protection, name)
}

fn find_in(users: &BTreeMap<String, UserInfo>, protection: Protection, name: &str) -> Option<UserInfo> {
    let initial = || Some(UserInfo { created: 0, rules: built_in(name, protection)?.to_owned() });
    users.get(name).filter(|it| !is_removed(it)).cloned().or_else(initial)
}

/// Returns the rules of a built-in user that was never changed.
fn built_in(name: &str, protection: Protection) -> Option<&'static str> {
    match (name, protection) {
        (DEFAULT, Protection::Tls { .. }) => Some("off -@all"),
        (DEFAULT, _) => Some("on nopass ~* +@all"),
        (ADMIN, Protection::Tls { .. }) => Some("on ~* +@all"),
        _ => None,
    }
}

fn apply(user: &mut User, rule: &str) -> Result<(), &'static str> {
    match rule.strip_prefix(['+', '-']) {
        Some(name) if !permission::exists(&name.to_ascii_lowercase()) => {
            Err("Unknown command or category name in ACL")
        }
        _ => user.apply(rule),
    }
}

fn check_default(user: &User, protection: Protection) -> Result<(), &'static str> {
    match protection {
        // The nodes forward requests as this user, and the peer port would stay open to all.
        Protection::None if !(user.is_enabled && user.no_password && user.is_unrestricted()) => Err(
            "the 'default' user cannot be restricted while the nodes do not authenticate each other; set \
             security.secret_file or certificates on all nodes first (see docs/security.md)",
        ),
        Protection::Tls { open: false } if user.no_password => Err(
            "with nopass for the 'default' user, clients would need no login; to allow that, write `open = true` under \
             [security] on all nodes",
        ),
        _ => Ok(()),
    }
}

fn invalid(why: impl Into<String>) -> Refusal {
    Refusal::Invalid { why: why.into() }
}

fn no_user(name: &str) -> Refusal {
    Refusal::Conflict { why: format!("user {name} does not exist") }
}
