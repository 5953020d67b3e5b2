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

const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AWS_ENDPOINT_URL_S3"];
/// The settings of a profile, each with the variables that override it. Of several for one variable, the first counts, in the
/// order of AWS. `s3.endpoint_url` is the form of a plugin for its command line, which some providers of S3 describe.
const SETTINGS: [(&str, &[&str]); 5] = [
    ("region", &["AWS_REGION", "AWS_DEFAULT_REGION"]),
    ("services.s3.endpoint_url", &ENDPOINTS),
    ("endpoint_url", &ENDPOINTS),
    ("s3.endpoint_url", &ENDPOINTS),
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
        let mut settings = self.read("profile", &self.name)?;
        if let Some(name) = settings.remove("services") {
            let services = self.read("services", &name)?;
            let missing = format!(
                "the profile `{}` names the section [services {name}], which is missing or empty",
                self.name
            );
            ensure!(!services.is_empty(), Usage(missing));
            settings.extend(services.into_iter().map(|(key, value)| (format!("services.{key}"), value)));
        }
        let ignores = variables.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS");
        if ignores
            .or(settings.get("ignore_configured_endpoint_urls"))
            .is_some_and(|it| it.eq_ignore_ascii_case("true"))
        {
            settings.retain(|key, _| !key.ends_with("endpoint_url"));
        }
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
        let (mut settings, name) = (self.read("profile", &self.name)?, &self.name);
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

    fn read(&self, kind: &str, name: &str) -> Result<BTreeMap<String, String>> {
        let mut settings = BTreeMap::new();
        for path in self.files.iter().flatten() {
            match read_text(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                text => {
                    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
                    settings.extend(section(&text, kind, name));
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

/// Returns the settings under `[KIND NAME]`, where the kind `profile` may be left out. A nested one is named `OUTER.INNER`.
fn section(text: &str, kind: &str, name: &str) -> BTreeMap<String, String> {
    let (mut settings, mut is_inside, mut outer) = (BTreeMap::new(), false, None::<(usize, String)>);
    for line in text.lines() {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let title = title.trim();
            let named = title.strip_prefix(kind).and_then(|it| it.strip_prefix(' '));
            let named = named.or((kind == "profile").then_some(title));
            (is_inside, outer) = (named.is_some_and(|it| it.trim().trim_matches('"') == name), None);
        } else if let Some((key, value)) = line.split_once('=') {
            let mut key = key.trim().to_ascii_lowercase();
            match &outer {
                Some((outer_indent, outer_key)) if indent > *outer_indent => {
                    key = format!("{outer_key}.{key}")
                }
                _ => outer = value.is_empty().then(|| (indent, key.clone())),
            }
            if is_inside && !value.is_empty() {
                settings.insert(key, value.trim().to_owned());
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
            assert_eq!(profile.read("profile", "default").unwrap()["region"], "a");
        }
    }

    #[test]
    fn endpoint_is_chosen_in_the_order_of_aws() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let endpoints = |own: &str, variable: Option<&str>| {
            let services = "[services x]\nsqs =\n  endpoint_url = queue\ns3 =\n  endpoint_url = service\n\
                            [services y]\nsqs =\n  endpoint_url = queue\n[profile z]\nregion = a\n";
            std::fs::write(&file, format!("{services}[profile x]\n{own}\n")).unwrap();
            let profile = Profile { name: "x".to_owned(), files: [Some(file.path().to_owned()), None] };
            let mut variables =
                Variables::from_iter(variable.map(|name| (name.to_owned(), "variable".to_owned())));
            profile.add_settings(&mut variables).map(|()| Vec::from_iter(variables.into_values()))
        };
        for (own, variable, expected) in [
            ("endpoint_url = general\nservices = x", None, "service"),
            ("endpoint_url = general\nservices = y", None, "general"),
            ("endpoint_url = general", None, "general"),
            ("s3 =\n  endpoint_url = plugin", None, "plugin"),
            ("services = x", Some("AWS_ENDPOINT_URL"), "variable"),
            ("services = x", Some("AWS_ENDPOINT_URL_S3"), "variable"),
        ] {
            assert_eq!(endpoints(own, variable).unwrap(), [expected], "{own}");
        }
        let ignoring = "endpoint_url = general\nservices = x\nignore_configured_endpoint_urls = true";
        assert!(endpoints(ignoring, None).unwrap().is_empty());
        assert_eq!(endpoints(ignoring, Some("AWS_ENDPOINT_URL")).unwrap(), ["variable"]);
        assert!(endpoints("services = z", None).unwrap_err().to_string().contains("[services z]"));
    }

    #[test]
    fn section_has_only_the_settings_of_its_profile() {
        let text = "[default]\r\nregion=a\r\n[ profile shop ] # the shop\n  Region = b\n  # token = old\n  s3 =\n\n    \
                    region = nested\n  token = x==\n[sso-session shop]\nregion = c\n";
        let shown = |name| {
            Vec::from_iter(section(text, "profile", name).iter().map(|(key, value)| format!("{key}:{value}")))
        };
        assert_eq!(
            [shown("default"), shown("shop"), shown("sho")],
            [&["region:a"][..], &["region:b", "s3.region:nested", "token:x=="], &[]]
        );
    }
}
