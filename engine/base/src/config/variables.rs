//! Texts in the file that look like variables, such as `${REDIS_PASSWORD}`. None is expanded.
//!
//! Paths, addresses, sizes and times refuse them by their form. Any text is a valid name or secret, and a running cluster
//! may depend on it, so those get a warning. Only a new node refuses a password that is certainly not meant literally.

use net::credentials::read_text;
use net::notation::variable;

use super::{Config, ConfigError, invalid};

const ADVICE: &str = "looks like a variable, which is not expanded";

/// Returns the warnings. `has_data` is true if the node has run before; `is_set` tells whether its environment has a variable.
pub(super) fn check(
    config: &Config,
    has_data: bool,
    is_set: impl Fn(&str) -> bool,
) -> Result<Vec<String>, ConfigError> {
    let password = config.resp.password.reveal();
    if let Some(text) = password.filter(|_| config.resp.password_file.is_none())
        && let Some(name) = variable(text)
        // `$NAME` may well be a password, and the clients of a running node may use any text.
        && !has_data
        && (is_set(name) || text.contains(['{', '(']))
    {
        return invalid(
            "resp.password",
            format!(
                "it {ADVICE}; write the password itself, or name a file that has it with resp.password_file"
            ),
        );
    }
    let secret = config.security.secret_file.as_deref().and_then(|file| read_text(file).ok());
    let texts = [
        ("the Redis password", password),
        ("the cluster secret", secret.as_deref()),
        ("cluster.id", Some(config.cluster.id.as_str())),
        ("the zone of this node", config.this_node().zone.as_deref()),
    ];
    let doubtful = texts.into_iter().filter(|(_, text)| text.and_then(variable).is_some());
    Ok(doubtful
        .map(|(what, _)| format!("{what} {ADVICE}; the node uses the text as it is written"))
        .collect())
}
