//! The settings of a client.

use std::path::Path;
use std::time::Duration;

use net::credentials::{Login, Profile, Tls};
use net::{ClientConfig, notation};

use crate::{Error, Result};

/// The addresses of a cluster, the credentials for it, and time limits.
///
/// A string converts into it, as in [`Config::new`]. So does a [`ClientConfig`], which has further settings.
#[derive(Clone, Debug)]
pub struct Config(ClientConfig);

impl Config {
    /// Returns the defaults for the client ports of one or more nodes: `host` or `host:port`, separated by commas. The client
    /// learns the other nodes from the first that answers.
    #[must_use]
    pub fn new(endpoints: &str) -> Config {
        Config(ClientConfig::new(notation::endpoint_list(&[endpoints.to_owned()])))
    }

    /// Reads the addresses and credentials from the directory of a profile, as `ringkv cert user` writes it.
    ///
    /// # Errors
    /// [`Error::Config`]
    pub fn from_profile(dir: impl AsRef<Path>) -> Result<Config> {
        Ok(Profile::load(dir.as_ref())?.into())
    }

    /// Logs in with a password.
    #[must_use]
    pub fn login(mut self, user: impl Into<String>, password: impl Into<String>) -> Config {
        self.0.credentials.login = Some(Login { user: user.into(), password: password.into() });
        self
    }

    /// Uses TLS. Keep a clone of `tls` to load renewed certificates with [`Tls::reload`].
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Config {
        self.0.credentials.tls = Some(tls);
        self
    }

    /// Sets the time limit of connecting, and of each request with all its retries. The default is 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Config {
        self.0.request_timeout = timeout;
        self
    }

    /// Returns the settings, unless an address can never work. The client would try it until its time limit.
    pub(crate) fn checked(self) -> Result<ClientConfig> {
        let endpoints = notation::endpoint_list(&self.0.endpoints);
        let endpoints: Result<_, _> = endpoints.iter().map(|it| notation::endpoint(it)).collect();
        Ok(ClientConfig { endpoints: endpoints.map_err(Error::Config)?, ..self.0 })
    }
}

impl From<&str> for Config {
    fn from(endpoints: &str) -> Config {
        Config::new(endpoints)
    }
}

impl From<&String> for Config {
    fn from(endpoints: &String) -> Config {
        Config::new(endpoints)
    }
}

impl From<String> for Config {
    fn from(endpoints: String) -> Config {
        Config::new(&endpoints)
    }
}

impl From<Profile> for Config {
    fn from(profile: Profile) -> Config {
        Config(profile.into())
    }
}

impl From<ClientConfig> for Config {
    fn from(config: ClientConfig) -> Config {
        Config(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_need_a_host() {
        let config = Config::new("a:1, [::1]:7051,b,").checked().unwrap();
        assert_eq!(config.endpoints, ["a:1", "[::1]:7051", "b:7051"]);
        for wrong in [":7051", "a:70000", "ringkv://a:7051", "a:1,b/"] {
            assert!(matches!(Config::new(wrong).checked(), Err(Error::Config(_))), "{wrong}");
        }
    }
}
