//! `ringkv user`: the users of a cluster. Passwords are generated or read from a file, and sent only as hashes.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use engine_node::access::User;
use engine_node::access::rules::password_rule;
use engine_node::access::users::DEFAULT;
use engine_node::access::watch::unconfirmed_in;
use net::ClientError;
use net::credentials::{random_bytes, read_secret};
use net::protocol::{ClusterOp, Refusal};
use serde_json::json;

use super::admin::Access;
use super::{Cluster, Output, Usage, namespace};
use crate::cli::Client;

/// What client libraries send when they connect, and to find the nodes.
const BASIC_RULES: &str = "+@connection +@transaction -@dangerous +info +time +acl|whoami +cluster|info +cluster|keyslot \
                           +cluster|myid +cluster|nodes +cluster|shards +cluster|slots +role";

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user, and print its new password.
    Add {
        #[command(flatten)]
        user: Named,
        /// What the user may do; separate several with commas, as in `--can read,write`.
        #[arg(long, value_enum, value_delimiter = ',', required = true)]
        can: Vec<Ability>,
        /// The keys that the user may use, such as 'app:*'; repeat this option for more patterns.
        #[arg(long, value_name = "PATTERN", default_value = "*")]
        keys: Vec<String>,
        /// The namespaces (Redis databases) that the user may use. Default: all.
        #[arg(long, value_delimiter = ',', value_parser = namespace())]
        namespaces: Vec<u8>,
        /// Give the user no password: it logs in with a certificate from `ringkv cert user`.
        #[arg(long, conflicts_with = "password_file")]
        certificate_only: bool,
        /// Accept certificates although a removed user had this name, so that those of that user work again.
        #[arg(long)]
        trust_old_certificates: bool,
        #[command(flatten)]
        password: Password,
    },
    /// Change a user with Redis ACL rules, for example: ringkv user set app -- off -del '~cache:*'
    Set {
        #[command(flatten)]
        user: Named,
        /// The rules. For passwords, use `ringkv user passwd`.
        #[arg(required = true)]
        rules: Vec<String>,
    },
    /// Replace the password of a user, and print the new one. Connections that have used a removed password end.
    Passwd {
        #[command(flatten)]
        user: Named,
        /// Keep the current passwords valid too, so that clients can switch one at a time.
        #[arg(long)]
        keep_old: bool,
        /// Remove all passwords except the newest, without generating a new one.
        #[arg(long, conflicts_with_all = ["keep_old", "password_file"])]
        drop_old: bool,
        #[command(flatten)]
        password: Password,
    },
    /// Remove a user, and end its connections. This fails unless every node confirms it.
    Remove(Named),
    /// List the users and their permissions.
    List(Access),
}

#[derive(Debug, Args)]
pub struct Named {
    /// The name of the user.
    name: String,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Debug, Args)]
pub struct Password {
    /// Read the password from this file instead of generating one.
    #[arg(long, value_name = "FILE", value_parser = super::path())]
    password_file: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Ability {
    /// Read values, and scan the names of keys.
    Read,
    /// Set and delete keys.
    Write,
    /// Read the status, the metrics, and the slow log without its arguments.
    Monitor,
    /// Run `ringkv backup`, which reads all keys, functions and users, with the hashes of their passwords.
    Backup,
    /// Run all commands, including changes to the cluster and to users.
    Admin,
}

impl UserCommand {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let Err(error) = self.execute().await else { return Ok(ExitCode::SUCCESS) };
        if let Some(why) = unconfirmed_in(&format!("{error:#}")) {
            bail!("{why}");
        }
        let Some(ClientError::Refused(Refusal::Invalid { why } | Refusal::Conflict { why })) =
            error.downcast_ref()
        else {
            return Err(error);
        };
        eprintln!("ringkv: refused, nothing was changed: {why}");
        Ok(ExitCode::FAILURE)
    }

    async fn execute(self) -> Result<()> {
        match self {
            UserCommand::Add {
                user,
                can,
                keys,
                namespaces,
                certificate_only,
                trust_old_certificates,
                password,
            } => {
                let has_all_keys = keys == ["*"] && namespaces.is_empty();
                let advice =
                    "a backup reads all keys; with `--can backup`, leave out --keys and --namespaces";
                ensure!(has_all_keys || !can.contains(&Ability::Backup), Usage(advice.to_owned()));
                let mut rules = rules_of(&can, &keys, &namespaces);
                rules.extend(trust_old_certificates.then(|| "allcerts".to_owned()));
                user.set(rules, false, (!certificate_only).then_some(password)).await
            }
            UserCommand::Set { rules, .. } if rules.iter().any(|rule| rule.starts_with(['>', '<'])) => {
                Err(anyhow!(
                    "other users of this machine can see a password in an argument; use `ringkv user passwd`"
                ))
            }
            UserCommand::Set { user, rules } => user.set(rules, true, None).await,
            UserCommand::Passwd { user, drop_old: true, .. } => {
                let all = users(&user.cluster.clone().connect().await?).await?;
                let found = all.iter().filter(|(name, _)| *name == user.name);
                let mut rules: Vec<_> =
                    found.flat_map(|(_, it)| it.password_hashes()).map(|hash| format!("!{hash}")).collect();
                rules.pop();
                user.set(rules, true, None).await
            }
            UserCommand::Passwd { user, keep_old, password, .. } => {
                user.set(Vec::from_iter((!keep_old).then(|| "resetpass".to_owned())), true, Some(password))
                    .await
            }
            UserCommand::Remove(Named { name, cluster }) => {
                let client = cluster.connect().await?;
                client.cluster(ClusterOp::RemoveUser { name: name.clone() }).await?;
                eprintln!("removed user {name}");
                warn_if_open(&client).await;
                Ok(())
            }
            UserCommand::List(Access { cluster, output }) => {
                show(&users(&cluster.connect().await?).await?, output);
                Ok(())
            }
        }
    }
}

impl Named {
    /// Applies rules, and adds a password. Standard output gets only a generated password, for scripts.
    async fn set(self, mut rules: Vec<String>, exists: bool, password: Option<Password>) -> Result<()> {
        let mut generated = None;
        match password.map(|password| password.password_file) {
            Some(Some(file)) => {
                let password = read_secret(&file)?;
                if let Some(remark) = net::Login::remark(&password) {
                    eprintln!("ringkv: warning: {remark}");
                }
                rules.push(password_rule(password.as_bytes()));
            }
            Some(None) => {
                rules.push(password_rule(generated.insert(hex::encode(random_bytes::<16>())).as_bytes()))
            }
            None => {}
        }
        let op = ClusterOp::SetUser { name: self.name.clone(), rules, exists: Some(exists) };
        let client = self.cluster.connect().await?;
        let result = client.cluster(op).await;
        if result.is_ok() {
            let hint = if generated.is_some() { "; the password is shown only once" } else { "" };
            eprintln!("{} user {}{hint}", if exists { "changed" } else { "added" }, self.name);
        }
        // After an unknown outcome, or without the confirmation of all nodes, this may be the only valid password.
        let may_be_set = matches!(
            result,
            Ok(_) | Err(ClientError::Indeterminate { .. } | ClientError::Refused(Refusal::Internal { .. }))
        );
        if let Some(password) = generated.filter(|_| may_be_set) {
            super::files::make_output_private();
            println!("{password}");
        }
        if result.is_ok() && !exists {
            warn_if_open(&client).await;
        }
        Ok(result.map(drop)?)
    }
}

/// Warns if clients have full access without a login, because adding or removing a user then keeps nobody out. The change has
/// succeeded, so a failure to list the users is ignored.
async fn warn_if_open(client: &Client) {
    let is_open = |user: &User| user.is_enabled && user.no_password && user.is_unrestricted();
    if users(client).await.is_ok_and(|all| all.iter().any(|(name, user)| name == DEFAULT && is_open(user))) {
        eprintln!(
            "ringkv: warning: any client still has full access without a login; once all clients log in, end that with \
             `ringkv user set default off --profile DIR/admin` (DIR is from `ringkv init --out`)"
        );
    }
}

fn rules_of(can: &[Ability], keys: &[String], namespaces: &[u8]) -> Vec<String> {
    let given = |ability, rule| if can.contains(&ability) { rule } else { "" };
    let commands = [
        given(Ability::Read, "+@read"),
        // `@write` includes changes to the functions, which all users share.
        given(Ability::Write, "+@write -function"),
        BASIC_RULES,
        given(Ability::Monitor, "+metrics +slowlog|get +slowlog|len"),
        given(Ability::Backup, "+backup +acl|list +function|dump +scan +get +metrics"),
        given(Ability::Admin, "+@all"),
    ];
    let mut rules = vec!["on".to_owned()];
    rules.extend(commands.iter().flat_map(|rules| rules.split_whitespace()).map(str::to_owned));
    // Some writes, such as GETSET, also return the value.
    let reads = can.contains(&Ability::Read) || can.contains(&Ability::Admin);
    let sign = match (reads, can.contains(&Ability::Write), can.contains(&Ability::Backup)) {
        (true, _, _) | (false, true, true) => Some("~"),
        (false, true, false) => Some("%W~"),
        (false, false, true) => Some("%R~"),
        (false, false, false) => None,
    };
    if let Some(sign) = sign {
        rules.extend(keys.iter().map(|pattern| format!("{sign}{pattern}")));
    }
    if can.contains(&Ability::Admin) && keys == ["*"] && namespaces.is_empty() {
        rules.push("allchannels".to_owned());
    }
    if !namespaces.is_empty() {
        rules.push(format!("db={}", namespaces.iter().map(u8::to_string).collect::<Vec<_>>().join(",")));
    }
    rules
}

async fn users(client: &Client) -> Result<Vec<(String, User)>> {
    let users = client.cluster(ClusterOp::Users).await?.users.into_iter();
    users.map(|(name, info)| Ok((name, User::parse(&info.rules).map_err(|why| anyhow!(why))?))).collect()
}

/// Returns the rules of a user without those about its state and its passwords.
fn permissions(user: &User) -> String {
    let is_permission = |rule: &&str| !["on", "off", "nopass"].contains(rule) && !rule.starts_with('#');
    user.to_string().split(' ').filter(is_permission).collect::<Vec<_>>().join(" ")
}

fn show(users: &[(String, User)], output: Output) {
    let width = users.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    if output == Output::Text {
        println!("{:width$}  state  passwords  permissions", "user");
    }
    for (name, user) in users {
        let (rules, count) = (permissions(user), user.password_hashes().count());
        if output == Output::Json {
            let (enabled, nopass) = (user.is_enabled, user.no_password);
            println!(
                "{}",
                json!({"name": name, "enabled": enabled, "nopass": nopass, "passwords": count, "rules": rules})
            );
        } else {
            let passwords = if user.no_password { "any".to_owned() } else { count.to_string() };
            println!(
                "{name:width$}  {:5}  {passwords:9}  {rules}",
                if user.is_enabled { "on" } else { "off" }
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_node::cluster::backup::Registration;
    use net::protocol::Op;

    use super::*;

    #[test]
    fn list_shows_channels_and_no_passwords() {
        for rules in ["~a* &news:* &b db=1 -@all +get", "~* resetchannels +@all", "-@all"] {
            assert_eq!(permissions(&User::parse(&format!("on >secret {rules}")).unwrap()), rules);
        }
    }

    #[test]
    fn the_ability_admin_has_channels_only_with_all_keys() {
        let user = |keys: &str| {
            let rules = rules_of(&[Ability::Admin], &[keys.to_owned()], &[]).join(" ");
            User::parse(&format!("resetchannels {rules}")).unwrap()
        };
        assert!(user("*").is_unrestricted() && !user("app:*").has_channel(b"news", false));
    }

    #[test]
    fn the_ability_monitor_reads_the_slow_log() {
        let user = User::parse(&rules_of(&[Ability::Monitor], &[], &[]).join(" ")).unwrap();
        assert!(user.check("slowlog|get").is_ok() && user.check("slowlog|reset").is_err());
    }

    #[test]
    fn the_ability_backup_suffices_and_changes_nothing_else() {
        let user = |can: &[Ability]| User::parse(&rules_of(can, &["*".to_owned()], &[]).join(" ")).unwrap();
        let stop = Op::Cluster(Registration::op(None));
        for other in [Ability::Backup, Ability::Read, Ability::Write, Ability::Monitor] {
            assert_eq!(user(&[Ability::Backup, other]).check_op(&stop, 0), Ok(()), "{other:?}");
        }
        assert!(user(&[Ability::Read, Ability::Write, Ability::Monitor]).check_op(&stop, 0).is_err());
        let backup = user(&[Ability::Backup]);
        assert_eq!(backup.key_rules(), "%R~*");
        for name in ["set", "del", "flushall", "function|load", "acl|setuser", "manage"] {
            assert!(backup.check(name).is_err(), "{name}");
        }
    }

    #[test]
    fn only_the_ability_admin_includes_changes_to_functions() {
        for (ability, is_allowed) in [(Ability::Read, false), (Ability::Admin, true)] {
            let user =
                User::parse(&rules_of(&[ability, Ability::Write], &["*".to_owned()], &[]).join(" ")).unwrap();
            assert!(user.check("set").is_ok());
            for name in ["function|load", "function|delete", "function|flush", "function|restore"] {
                assert_eq!(user.check(name).is_ok(), is_allowed, "{name}");
            }
        }
    }
}
