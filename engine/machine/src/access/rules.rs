//! A user, and the rules of `ACL SETUSER` that describe it.
//!
//! The rules are those of Redis 7 without selectors, and those of Valkey for databases (`db=0,1`, `alldbs`, `resetdbs`).
//! `nocerts` and `allcerts` are RingKV's own.
//! The cluster stores a user as the text of its rules. This file does not know which commands exist, so every version can
//! read the users of a newer one.
//!
//! Passwords are hashed with SHA-256, as in Redis. A slow hash would make each HTTP request slow, and generated passwords
//! do not need one.

use std::fmt;

use net::protocol::NAMESPACES;
use subtle::ConstantTimeEq;

type Hash = [u8; 32];

/// The hashes of a password with which a client has logged in. The default stands for no password.
#[derive(Clone, Copy, Default)]
pub(super) struct Presented([Hash; 2]);

impl Presented {
    pub(super) fn of(password: &[u8]) -> Presented {
        // Clients of earlier releases take the byte order mark of a password file as part of the password, both when they
        // set it and when they log in.
        let mark = "\u{feff}".as_bytes();
        let plain = password.strip_prefix(mark).unwrap_or(password);
        Presented([hash_of(plain), hash_of(&[mark, plain].concat())])
    }
}

const ALL_DATABASES: u16 = u16::MAX >> (16 - NAMESPACES);
const SYNTAX: &str = "Syntax error";

/// Ways to use a key. A command that only tests whether a key exists needs neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUse {
    /// The client learns the value.
    pub read: bool,
    /// The key changes.
    pub write: bool,
}

impl KeyUse {
    /// Testing whether the key exists.
    pub const NONE: KeyUse = KeyUse { read: false, write: false };
    /// Reading.
    pub const READ: KeyUse = KeyUse { read: true, write: false };
    /// Writing.
    pub const WRITE: KeyUse = KeyUse { read: false, write: true };
    /// Reading and writing.
    pub const BOTH: KeyUse = KeyUse { read: true, write: true };

    /// True if this includes `needed`.
    pub fn covers(self, needed: KeyUse) -> bool {
        (self.read || !needed.read) && (self.write || !needed.write)
    }
}

/// The passwords and permissions of a user. A new user is disabled, and may do nothing.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// True if clients can log in as this user.
    pub is_enabled: bool,
    /// True if any password is accepted.
    pub no_password: bool,
    passwords: Vec<Hash>,
    /// True if no certificate logs in as this user.
    pub(super) no_certificates: bool,
    /// True if the commands that no rule names are allowed.
    pub(super) all_commands: bool,
    /// Commands, `command|subcommand`s and `@categories`, and whether they are allowed. The last match decides.
    pub(super) commands: Vec<(String, bool)>,
    /// Glob patterns of keys.
    pub(super) keys: Vec<(String, KeyUse)>,
    /// Glob patterns of channels. `None` if no rule names channels, as with the built-in users and those of earlier
    /// releases: then a user that may do everything else has all channels, and any other user has none.
    pub(super) channels: Option<Vec<String>>,
    /// One bit per database.
    databases: u16,
}

impl Default for User {
    fn default() -> User {
        User {
            is_enabled: false,
            no_password: false,
            passwords: Vec::new(),
            no_certificates: false,
            all_commands: false,
            commands: Vec::new(),
            keys: Vec::new(),
            channels: None,
            databases: ALL_DATABASES,
        }
    }
}

impl User {
    /// Parses rules that are separated by spaces.
    pub fn parse(rules: &str) -> Result<User, &'static str> {
        let mut user = User::default();
        rules.split(' ').try_for_each(|rule| user.apply(rule))?;
        Ok(user)
    }

    /// Applies one rule. The error is the reason, in the words of Redis.
    pub fn apply(&mut self, rule: &str) -> Result<(), &'static str> {
        let rule = &hide_password(rule.as_bytes())?;
        if rule.starts_with('(') {
            return Err("Selectors are not supported; create one user for each selector");
        }
        if rule.contains(|sign: char| sign.is_whitespace() || sign.is_control()) {
            return Err(SYNTAX);
        }
        let lower = rule.to_ascii_lowercase();
        match lower.as_str() {
            "on" | "off" => self.is_enabled = lower == "on",
            "nopass" | "resetpass" => (self.no_password, self.passwords) = (lower == "nopass", Vec::new()),
            "allkeys" | "~*" => self.keys = vec![("*".to_owned(), KeyUse::BOTH)],
            "resetkeys" => self.keys.clear(),
            "allcommands" | "+@all" => (self.all_commands, self.commands) = (true, Vec::new()),
            "nocommands" | "-@all" => (self.all_commands, self.commands) = (false, Vec::new()),
            "alldbs" => self.databases = ALL_DATABASES,
            "resetdbs" => self.databases = 0,
            "nocerts" | "allcerts" => self.no_certificates = lower == "nocerts",
            // It must grant nothing.
            "reset" => *self = User { no_certificates: self.no_certificates, ..User::default() },
            "allchannels" | "&*" => self.channels = Some(vec!["*".to_owned()]),
            "resetchannels" => self.channels = Some(Vec::new()),
            // Payloads are always checked.
            "" | "clearselectors" | "sanitize-payload" | "skip-sanitize-payload" => {}
            _ => match rule.split_at_checked(1).ok_or(SYNTAX)? {
                ("&", pattern) => self.add_channel(pattern)?,
                (sign @ ("#" | "!"), hash) => self.change_password(hash, sign == "#")?,
                (sign @ ("+" | "-"), _) => {
                    self.commands.retain(|(name, _)| *name != lower[1..]);
                    self.commands.push((lower[1..].to_owned(), sign == "+"));
                }
                ("~", pattern) => self.add_pattern("rw", pattern)?,
                ("%", rest) => {
                    let (letters, pattern) = rest.split_once('~').ok_or(SYNTAX)?;
                    self.add_pattern(&letters.to_ascii_lowercase(), pattern)?;
                }
                _ => self.databases = databases_of(lower.strip_prefix("db=").ok_or(SYNTAX)?)?,
            },
        }
        Ok(())
    }

    /// True if a client can log in with this password. The comparison takes constant time.
    pub fn accepts(&self, password: &[u8]) -> bool {
        self.admits(&Presented::of(password))
    }

    pub(super) fn admits(&self, Presented(given): &Presented) -> bool {
        let pairs = self.passwords.iter().flat_map(|hash| given.iter().map(move |given| hash.ct_eq(given)));
        let is_known = pairs.fold(false, |found, is_equal| found | bool::from(is_equal));
        self.is_enabled && (self.no_password || is_known)
    }

    pub(super) fn admits_certificates(&self) -> bool {
        self.is_enabled && !self.no_certificates
    }

    /// True if the user may use this database. Rules cannot name the namespaces from [`NAMESPACES`] on: they are open to
    /// the users that have all databases.
    pub fn has_database(&self, database: u8) -> bool {
        self.databases == ALL_DATABASES || (database < NAMESPACES && self.databases & (1 << database) != 0)
    }

    /// True if the user may use every database.
    pub fn has_all_databases(&self) -> bool {
        self.databases == ALL_DATABASES
    }

    /// True if every login and every request that `former` allows is still allowed. Patterns count only if they are kept
    /// as they are, or replaced by `*`.
    pub(super) fn includes(&self, former: &User) -> bool {
        let has_passwords =
            !former.no_password && former.passwords.iter().all(|it| self.passwords.contains(it));
        let has_keys = |(pattern, needed): &(String, KeyUse)| {
            self.keys.iter().any(|(own, usage)| (own == "*" || own == pattern) && usage.covers(*needed))
        };
        let has_channel = |pattern: &String| self.has_channel(pattern.as_bytes(), true);
        self.is_enabled
            && (self.no_password || has_passwords)
            && (former.no_certificates || !self.no_certificates)
            && former.databases & !self.databases == 0
            && former.keys.iter().all(has_keys)
            && (self.has_all_channels() || !former.has_all_channels())
            && former.channels.iter().flatten().all(has_channel)
            && (self.is_unrestricted() || !former.is_unrestricted())
            && self.has_commands_of(former)
    }

    /// True if the user may do everything.
    pub fn is_unrestricted(&self) -> bool {
        self.is_unrestricted_apart_from_channels() && self.channels.as_deref().is_none_or(is_everything)
    }

    /// Returns the rules about channels.
    pub fn channel_rules(&self) -> String {
        if self.has_all_channels() {
            return "&*".to_owned();
        }
        self.channels.iter().flatten().map(|pattern| format!("&{pattern}")).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn has_all_channels(&self) -> bool {
        self.channels.as_deref().map_or_else(|| self.is_unrestricted_apart_from_channels(), is_everything)
    }

    fn add_channel(&mut self, pattern: &str) -> Result<(), &'static str> {
        let channels = self.channels.get_or_insert_default();
        if is_everything(channels) {
            return Err(
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any \
                 effect. Try 'resetchannels' to start with an empty list of channels",
            );
        }
        if !channels.iter().any(|known| known == pattern) {
            channels.push(pattern.to_owned());
        }
        Ok(())
    }

    fn is_unrestricted_apart_from_channels(&self) -> bool {
        self.all_commands
            && self.commands.is_empty()
            && self.has_all_keys()
            && self.databases == ALL_DATABASES
    }

    /// Returns the hashes of the passwords in hexadecimal, the oldest first.
    pub fn password_hashes(&self) -> impl Iterator<Item = String> {
        self.passwords.iter().map(hex::encode)
    }

    /// Returns the rules about commands.
    pub fn command_rules(&self) -> String {
        let rule = |name: &str, allowed: bool| format!("{}{name}", if allowed { '+' } else { '-' });
        let named = self.commands.iter().map(|(name, allowed)| rule(name, *allowed));
        std::iter::once(rule("@all", self.all_commands)).chain(named).collect::<Vec<_>>().join(" ")
    }

    /// Returns the rules about keys.
    pub fn key_rules(&self) -> String {
        let rule = |(pattern, usage): &(String, KeyUse)| match *usage {
            KeyUse::READ => format!("%R~{pattern}"),
            KeyUse::WRITE => format!("%W~{pattern}"),
            _ => format!("~{pattern}"),
        };
        self.keys.iter().map(rule).collect::<Vec<_>>().join(" ")
    }

    /// Returns the rule about databases; `None` if the user may use all.
    pub fn database_rule(&self) -> Option<String> {
        let numbers = (0..NAMESPACES).filter(|it| self.has_database(*it)).map(|it| it.to_string());
        match self.databases {
            ALL_DATABASES => None,
            0 => Some("resetdbs".to_owned()),
            _ => Some(format!("db={}", numbers.collect::<Vec<_>>().join(","))),
        }
    }

    fn has_all_keys(&self) -> bool {
        matches!(&self.keys[..], [(pattern, KeyUse::BOTH)] if pattern == "*")
    }

    fn change_password(&mut self, text: &str, add: bool) -> Result<(), &'static str> {
        let mut hash = Hash::default();
        if hex::decode_to_slice(text, &mut hash).is_err() || text != text.to_ascii_lowercase() {
            return Err(
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
            );
        }
        if !add && !self.passwords.contains(&hash) {
            return Err("The password you are trying to remove from the user does not exist");
        }
        self.passwords.retain(|other| *other != hash);
        self.passwords.extend(add.then_some(hash));
        self.no_password = false;
        Ok(())
    }

    fn add_pattern(&mut self, letters: &str, pattern: &str) -> Result<(), &'static str> {
        if !matches!(letters, "r" | "w" | "rw" | "wr") {
            return Err(SYNTAX);
        }
        if self.has_all_keys() {
            return Err(
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any \
                        effect. Try 'resetkeys' to start with an empty list of patterns",
            );
        }
        let position = self.keys.iter().position(|(known, _)| known == pattern).unwrap_or_else(|| {
            self.keys.push((pattern.to_owned(), KeyUse::NONE));
            self.keys.len() - 1
        });
        let (_, usage) = &mut self.keys[position];
        usage.read |= letters.contains('r');
        usage.write |= letters.contains('w');
        if pattern == "*" && *usage == KeyUse::BOTH { self.apply("allkeys") } else { Ok(()) }
    }
}

impl fmt::Display for User {
    /// Writes rules from which [`User::parse`] makes the same user.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rules = vec![if self.is_enabled { "on" } else { "off" }.to_owned()];
        rules.extend(self.no_password.then(|| "nopass".to_owned()));
        rules.extend(self.password_hashes().map(|hash| format!("#{hash}")));
        rules.extend(self.no_certificates.then(|| "nocerts".to_owned()));
        rules.extend((!self.keys.is_empty()).then(|| self.key_rules()));
        rules.extend(self.channels.as_ref().map(|channels| match channels.is_empty() {
            true => "resetchannels".to_owned(),
            false => self.channel_rules(),
        }));
        rules.extend(self.database_rule());
        rules.push(self.command_rules());
        f.write_str(&rules.join(" "))
    }
}

/// Returns a rule with the same effect that contains a hash instead of a password. Other rules must be UTF-8.
pub fn hide_password(rule: &[u8]) -> Result<String, &'static str> {
    match rule {
        [b'>', password @ ..] => Ok(password_rule(password)),
        [b'<', password @ ..] => Ok(format!("!{}", hex::encode(hash_of(password)))),
        _ => String::from_utf8(rule.to_vec()).map_err(|_| SYNTAX),
    }
}

/// Returns the rule that adds a password, by its hash.
pub fn password_rule(password: &[u8]) -> String {
    format!("#{}", hex::encode(hash_of(password)))
}

/// Returns a rule as the audit log shows it. An invalid rule may be a password without its `>`.
pub fn shown(rule: &str) -> &str {
    match rule.as_bytes() {
        [b'>' | b'#', ..] => "(add password)",
        [b'<' | b'!', ..] => "(remove password)",
        _ if User::default().apply(rule).is_err() => "(invalid)",
        _ => rule,
    }
}

fn is_everything(patterns: &[String]) -> bool {
    matches!(patterns, [pattern] if pattern == "*")
}

fn hash_of(password: &[u8]) -> Hash {
    aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, password)
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}

fn databases_of(list: &str) -> Result<u16, &'static str> {
    list.split(',').try_fold(0, |all, number| match number.parse::<u8>() {
        Ok(database) if database < NAMESPACES => Ok(all | 1 << database),
        _ => Err("Databases are numbers from 0 to 15, separated by commas"),
    })
}
