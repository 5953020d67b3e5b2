//! The configuration file of a node, and a copy of it without secrets.
//!
//! A secret may stand anywhere by mistake: in a comment, under a misspelled key, or in place of a file name. So the copy
//! has no comments, only the text of keys that are listed here, and a file with unknown keys is not copied at all.

use std::path::Path;

use anyhow::{Context, Result, bail};
use engine_node::config::{ClusterNode, Config};
use net::credentials::read_text;
use net::{Credentials, Login};
use toml::{Table, Value};

/// The keys whose text is no secret.
const PUBLIC: [&str; 16] = [
    "binary",
    "data_dir",
    "engine",
    "format",
    "http",
    "http_hosts",
    "id",
    "io",
    "level",
    "node_names",
    "peer",
    "resp",
    "resp_cluster",
    "resp_one_shard",
    "sentinel_name",
    "zone",
];

/// A configuration file, which need not be valid: that may be the problem to report.
pub struct Configuration {
    text: String,
    parsed: Result<Config, toml::de::Error>,
    credentials: Option<Credentials>,
}

impl Configuration {
    /// Reads the file.
    pub fn read(path: &Path) -> Result<Configuration> {
        let text = read_text(path).with_context(|| {
            format!("cannot read the configuration {}; give an existing file with --config", path.display())
        })?;
        let credentials = Config::parse(&text, path).ok().map(|config| {
            // The secret does not log in at the HTTP port.
            let password = config.resp.password.reveal().map(str::to_owned);
            let login = password.map(|password| Login { user: "default".to_owned(), password });
            Credentials { login, ..config.security.credentials }
        });
        Ok(Configuration { parsed: toml::from_str(&text), text, credentials })
    }

    /// Returns the nodes that the file lists.
    pub fn nodes(&self) -> impl Iterator<Item = &ClusterNode> {
        self.parsed.iter().flat_map(|config| &config.cluster.nodes)
    }

    /// Returns the credentials of the node; `None` if they cannot be loaded.
    pub fn credentials(&self) -> Option<Credentials> {
        self.credentials.clone()
    }

    /// Returns the copy.
    pub fn without_secrets(&self) -> Result<Vec<u8>> {
        if let Err(error) = &self.parsed {
            // The parser's message quotes the file.
            let before = &self.text.as_bytes()[..error.span().map_or(0, |span| span.start)];
            let line = before.split(|byte| *byte == b'\n').count();
            bail!("the configuration has an error at line {line}; `ringkv doctor --config` shows it");
        }
        let mut table: Table = self.text.parse()?;
        table.iter_mut().for_each(|(key, value)| remove_secrets(key, value));
        Ok(toml::to_string(&table)?.into_bytes())
    }
}

fn remove_secrets(key: &str, value: &mut Value) {
    match value {
        Value::Table(table) => table.iter_mut().for_each(|(key, value)| remove_secrets(key, value)),
        Value::Array(values) => values.iter_mut().for_each(|value| remove_secrets(key, value)),
        // The parser has accepted the text as a size or a time.
        Value::String(_) if key.split('_').any(|word| ["bytes", "us", "ms", "s"].contains(&word)) => {}
        Value::String(text) if !text.is_empty() && !PUBLIC.contains(&key) => *text = "(removed)".to_owned(),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::settings::SHIPPED;

    fn copy(text: &str) -> Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Ok(String::from_utf8(Configuration::read(file.path())?.without_secrets()?).unwrap())
    }

    #[test]
    fn copy_keeps_all_public_keys() {
        let text = SHIPPED.replace("671088640", "\"1GiB\"").replace("tick_ms = 50", "tick_ms = \"50ms\"");
        assert_eq!(copy(&text).unwrap().parse::<Table>().unwrap(), text.parse::<Table>().unwrap());
    }

    #[test]
    fn copy_drops_secrets_and_comments() {
        let text = SHIPPED
            .replace("password = \"\"", "password = \"hunter2\" # was hunter2!")
            .replace("# key_file = \"key.pem\"", "key_file = \"hunter2\"");
        let copy = copy(&text).unwrap();
        assert!(!copy.contains("hunter2") && copy.matches("(removed)").count() == 2, "{copy}");
    }

    #[test]
    fn invalid_file_is_not_quoted() {
        let line = SHIPPED.lines().position(|line| line.starts_with("password")).unwrap() + 1;
        for wrong in ["pasword = \"271828\"", "password = 271828", "password = \"271828"] {
            let error = format!("{:#}", copy(&SHIPPED.replace("password = \"\"", wrong)).unwrap_err());
            assert!(!error.contains("271828") && error.contains(&format!("line {line};")), "{error}");
        }
    }
}
