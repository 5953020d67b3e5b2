//! Profiles: directories with the addresses of a cluster and the credentials for it.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{
    Credentials, FileError, Login, Secret, Tls, TlsFiles, existing_path, line_at, read_secret, read_text,
};
use crate::client::ClientConfig;
use crate::notation::{DEFAULT_ENDPOINT, endpoint_list};

/// The addresses of a cluster and the credentials for it.
#[derive(Clone, Debug, Default)]
pub struct Profile {
    /// `host:port` of the client ports of some nodes.
    pub endpoints: Vec<String>,
    /// The credentials.
    pub credentials: Credentials,
}

/// Reasons why no profile can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProfileError {
    /// Correct the file.
    #[error(transparent)]
    File(#[from] FileError),
    /// Name one of these profiles.
    #[error("there are several profiles ({}); choose one with --profile or RINGKV_PROFILE", .0.join(", "))]
    Ambiguous(Vec<String>),
    /// Give the password of this user.
    #[error("the password of user {0} is missing; set RINGKV_PASSWORD, or password_file in the profile")]
    NoPassword(String),
}

/// The content of `profile.toml`. Paths are relative to its directory.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Settings {
    endpoints: Vec<String>,
    ca_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    secret_file: Option<PathBuf>,
    user: Option<String>,
    password_file: Option<PathBuf>,
}

impl Profile {
    /// The name of the file in a profile's directory.
    pub const FILE: &str = "profile.toml";
    /// The file that `ringkv demo` keeps locked in its profile. A demo that is killed leaves the profile, but not the lock.
    #[doc(hidden)] // Internal.
    pub const DEMO_LOCK: &str = "demo.lock";

    /// Reads the profile in a directory.
    ///
    /// # Errors
    /// [`ProfileError`]
    pub fn load(dir: &Path) -> Result<Profile, ProfileError> {
        Settings::read(dir)?.open(None)
    }

    /// Finds the profile for a command line.
    ///
    /// `name` is an installed profile, a directory, or `none`. Without it, this takes the installed profile that lists
    /// one of `endpoints`; without endpoints, the only installed profile. If there is none, the result has no
    /// credentials. `endpoints` and the variables `RINGKV_USER`, `RINGKV_PASSWORD` and `RINGKV_CA_FILE` take precedence
    /// over the profile. A running `ringkv demo` has an installed profile too.
    ///
    /// # Errors
    /// [`ProfileError`]
    pub fn find(name: Option<&Path>, endpoints: Vec<String>) -> Result<Profile, ProfileError> {
        let mut settings = match name.map(Profile::dir_of).transpose()? {
            Some(Some(dir)) => Settings::read(&dir)?,
            Some(None) => Settings::default(),
            None => Settings::installed_for(&endpoints)?,
        };
        if !endpoints.is_empty() {
            settings.endpoints = endpoints;
        }
        settings.user = variable("RINGKV_USER").or(settings.user);
        settings.ca_file =
            variable("RINGKV_CA_FILE").map(|path| expand(Path::new(&path))).transpose()?.or(settings.ca_file);
        settings.open(variable("RINGKV_PASSWORD"))
    }

    /// Returns the directory of the profile with this name on a command line; `None` for `none`.
    #[doc(hidden)] // Internal.
    pub fn dir_of(name: &Path) -> Result<Option<PathBuf>, FileError> {
        let installed = Profile::home().map(|home| home.join(name)).filter(|dir| dir.exists());
        let name = if installed.is_some() { name.to_owned() } else { expand(name)? };
        if name.ends_with(Profile::FILE) {
            return Ok(Some(name.with_file_name("")));
        }
        let is_name = !name.as_os_str().as_encoded_bytes().contains(&b'/');
        let installed = installed.filter(|dir| is_name && dir.join(Profile::FILE).exists());
        Ok((name != Path::new("none")).then(|| installed.unwrap_or(name)))
    }

    /// Returns the directory of the installed profiles, usually `~/.config/ringkv`.
    #[must_use]
    pub fn home() -> Option<PathBuf> {
        let config = variable("XDG_CONFIG_HOME").map(PathBuf::from);
        Some(config.or_else(|| Some(env::home_dir()?.join(".config")))?.join("ringkv"))
    }

    /// Returns the directories of the installed profiles, without those of demos that have ended.
    #[doc(hidden)] // Internal.
    #[must_use]
    pub fn installed() -> Vec<PathBuf> {
        let entries =
            Profile::home().and_then(|home| fs::read_dir(home).ok()).into_iter().flatten().flatten();
        let has_ended =
            |dir: &Path| File::open(dir.join(Profile::DEMO_LOCK)).is_ok_and(|it| it.try_lock().is_ok());
        entries
            .map(|entry| entry.path())
            .filter(|dir| dir.join(Profile::FILE).exists() && !has_ended(dir))
            .collect()
    }
}

impl From<Profile> for ClientConfig {
    fn from(profile: Profile) -> ClientConfig {
        ClientConfig { credentials: profile.credentials, ..ClientConfig::new(profile.endpoints) }
    }
}

impl Settings {
    fn read(dir: &Path) -> Result<Settings, FileError> {
        let path = dir.join(Profile::FILE);
        let text = read_text(&path).map_err(|error| FileError::new(&path, error))?;
        // The whole error would quote the line, which may contain a password by mistake.
        let mut settings: Settings = toml::from_str(&text).map_err(|error| {
            let line = line_at(text.as_bytes(), error.span().map_or(0, |span| span.start));
            FileError::new(&path, format!("line {line}: {}", error.message()))
        })?;
        settings.endpoints = endpoint_list(&settings.endpoints);
        let Settings { ca_file, certificate_file, key_file, secret_file, password_file, .. } = &mut settings;
        if certificate_file.is_some() != key_file.is_some() || (key_file.is_some() && ca_file.is_none()) {
            return Err(FileError::new(&path, "a certificate needs certificate_file, key_file and ca_file"));
        }
        for file in [ca_file, certificate_file, key_file, secret_file, password_file].into_iter().flatten() {
            *file = existing_path(dir, file).map_err(|why| FileError::new(&path, why))?;
        }
        Ok(settings)
    }

    fn installed_for(endpoints: &[String]) -> Result<Settings, ProfileError> {
        let (mut names, mut found, mut is_demo) = (Vec::new(), Settings::default(), false);
        let wanted = endpoint_list(endpoints);
        for dir in Profile::installed() {
            let settings = Settings::read(&dir)?;
            if endpoints.is_empty() || wanted.iter().any(|endpoint| settings.endpoints.contains(endpoint)) {
                names.push(dir.file_name().unwrap_or_default().to_string_lossy().into_owned());
                (found, is_demo) = (settings, dir.join(Profile::DEMO_LOCK).exists());
            }
        }
        // Without the demo, the command would go to the default address, where a real cluster needs no profile.
        let is_only_demo = is_demo && names.len() == 1 && endpoints.is_empty();
        if is_only_demo && !found.endpoints.iter().any(|endpoint| endpoint == DEFAULT_ENDPOINT) {
            names.push("none".to_owned());
        }
        names.sort();
        if names.len() > 1 { Err(ProfileError::Ambiguous(names)) } else { Ok(found) }
    }

    /// Reads the files that the settings name.
    fn open(self, password: Option<String>) -> Result<Profile, ProfileError> {
        let password =
            password.map(Ok).or_else(|| self.password_file.as_deref().map(read_secret)).transpose()?;
        let login = match (self.user, password) {
            (None, None) => None,
            (Some(user), None) => return Err(ProfileError::NoPassword(user)),
            (user, Some(password)) => {
                Some(Login { user: user.unwrap_or_else(|| "default".to_owned()), password })
            }
        };
        let identity = self.certificate_file.zip(self.key_file);
        let tls = self.ca_file.map(|ca| Tls::load(TlsFiles { ca, identity })).transpose()?;
        let secret = self.secret_file.as_deref().map(Secret::load).transpose()?;
        Ok(Profile { endpoints: self.endpoints, credentials: Credentials { tls, secret, login } })
    }
}

/// No shell has expanded a path from a variable in a service file, or in `--profile=~/…`.
fn expand(path: &Path) -> Result<PathBuf, FileError> {
    existing_path(Path::new(""), path).map_err(|why| FileError::new(path, why))
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
