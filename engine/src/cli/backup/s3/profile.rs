//! A profile in the shared files of AWS, `~/.aws/config` and `~/.aws/credentials`.

use std::collections::BTreeMap;
use std::env;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use net::credentials::read_text;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;

use super::Variables;
use crate::cli::Usage;

/// The settings of a profile, each with the variables that override it.
const SETTINGS: [(&str, &[&str]); 3] = [
    ("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
    ("endpoint_url", &["AWS_ENDPOINT_URL", "AWS_ENDPOINT"]),
    ("ca_bundle", &["AWS_CA_BUNDLE"]),
];

/// The last keys that were read, and the different ones before them, which requests in flight may still use.
static KNOWN: Mutex<[Option<Arc<AwsCredential>>; 2]> = Mutex::new([None, None]);

#[derive(Debug)]
pub(super) struct Profile {
    name: String,
    /// The second one overrides the first.
    files: [Option<PathBuf>; 2],
}

/// Reads the keys of a profile for each request, because another program renews temporary ones.
#[derive(Debug)]
pub(super) struct Keys(Profile);

impl Profile {
    pub fn of(variables: &Variables) -> Profile {
        let file = |variable: &str, name: &str| {
            variables
                .get(variable)
                .map(PathBuf::from)
                .or_else(|| Some(env::home_dir()?.join(".aws").join(name)))
        };
        Profile {
            name: variables.get("AWS_PROFILE").map_or("default", String::as_str).to_owned(),
            files: [file("AWS_CONFIG_FILE", "config"), file("AWS_SHARED_CREDENTIALS_FILE", "credentials")],
        }
    }

    /// Sets the variables that the profile has and the environment lacks.
    pub fn add_settings(&self, variables: &mut Variables) -> Result<()> {
        let mut settings = self.read()?;
        for (setting, names) in SETTINGS {
            if !names.iter().any(|name| variables.contains_key(*name)) {
                variables.extend(settings.remove(setting).map(|value| (names[0].to_owned(), value)));
            }
        }
        Ok(())
    }

    /// Fails unless the profile has keys now.
    pub fn into_keys(self) -> Result<Keys> {
        self.read_keys().map(|()| Keys(self))
    }

    /// Makes the profile's keys the last [`KNOWN`] ones.
    fn read_keys(&self) -> Result<()> {
        let (mut settings, name) = (self.read()?, &self.name);
        // The keys beside a role only serve to assume it.
        let key_id = settings.remove("aws_access_key_id").filter(|_| !settings.contains_key("role_arn"));
        let (Some(key_id), Some(secret_key)) = (key_id, settings.remove("aws_secret_access_key")) else {
            let files = Vec::from_iter(self.files.iter().flatten().map(|path| path.display().to_string()));
            bail!(Usage(format!(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --cloud-credentials, or write keys into the profile \
                 `{name}` in {}; ringkv does not use role_arn, credential_process or SSO",
                files.join(" or ")
            )));
        };
        let keys = AwsCredential { key_id, secret_key, token: settings.remove("aws_session_token") };
        // The library panics if it cannot make a header of these.
        let is_valid = !keys.token.iter().chain([&keys.key_id]).any(|it| it.contains(char::is_control));
        ensure!(is_valid, Usage(format!("the keys of the profile `{name}` contain a wrong character")));
        let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        if known[0].as_deref() != Some(&keys) {
            known[1] = known[0].replace(Arc::new(keys));
        }
        Ok(())
    }

    fn read(&self) -> Result<BTreeMap<String, String>> {
        let mut settings = BTreeMap::new();
        for path in self.files.iter().flatten() {
            match read_text(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                text => {
                    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
                    settings.extend(section(&text, &self.name));
                }
            }
        }
        Ok(settings)
    }
}

#[async_trait]
impl CredentialProvider for Keys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // While a file is being rewritten, the last keys stay.
        let _ = self.0.read_keys();
        Ok(KNOWN.lock().unwrap_or_else(PoisonError::into_inner)[0]
            .clone()
            .expect("they were read at the start"))
    }
}

/// Returns the texts that no message may show.
pub(super) fn secrets() -> Vec<String> {
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known
        .iter()
        .flatten()
        .flat_map(|it| [&it.key_id, &it.secret_key].into_iter().chain(&it.token))
        .cloned()
        .collect()
}

/// Returns the settings under `[NAME]` or `[profile NAME]`, without nested ones.
fn section(text: &str, name: &str) -> BTreeMap<String, String> {
    let (mut settings, mut is_inside, mut outer_indent) = (BTreeMap::new(), false, None);
    for line in text.lines() {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        if line.starts_with(['#', ';']) || outer_indent.is_some_and(|outer| indent > outer) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let title = title.trim().strip_prefix("profile ").unwrap_or(title);
            (is_inside, outer_indent) = (title.trim().trim_matches('"') == name, None);
        } else if let Some((key, value)) = line.split_once('=') {
            outer_indent = value.is_empty().then_some(indent);
            if is_inside && !value.is_empty() {
                settings.insert(key.trim().to_ascii_lowercase(), value.trim().to_owned());
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_from_windows_give_the_same_settings() {
        let (file, text) = (tempfile::NamedTempFile::new().unwrap(), "\u{feff}[default]\r\nregion = a\r\n");
        for bytes in [text.into(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(&file, bytes).unwrap();
            let profile = Profile { name: "default".to_owned(), files: [Some(file.path().to_owned()), None] };
            assert_eq!(profile.read().unwrap()["region"], "a");
        }
    }

    #[test]
    fn section_has_only_the_settings_of_its_profile() {
        let text = "[default]\r\nregion=a\r\n[ profile shop ] # the shop\n  Region = b\n  # token = old\n  s3 =\n\n    \
                    region = nested\n  token = x==\n[sso-session shop]\nregion = c\n";
        let shown =
            |name| Vec::from_iter(section(text, name).iter().map(|(key, value)| format!("{key}:{value}")));
        assert_eq!(
            [shown("default"), shown("shop"), shown("sho")],
            [&["region:a"][..], &["region:b", "token:x=="], &[]]
        );
    }
}
