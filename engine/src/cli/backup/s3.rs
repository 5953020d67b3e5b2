//! The settings of S3, from the variables and the files that the tools of AWS use.

mod profile;
mod uploads;

use std::collections::BTreeMap;
use std::env;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use net::credentials::read_pem;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path as Name;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, ObjectStore, ObjectStoreExt, PutPayload, PutResult,
    RetryConfig,
};

use crate::cli::Usage;
use profile::Profile;
use uploads::Connector;
pub(super) use uploads::moved_bytes;

/// The variables whose values an error of S3 may repeat.
const SECRETS: [&str; 4] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN"];
/// Time for which a request is repeated after errors that may pass, such as throttling.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// Time without progress after which a request fails, unless `AWS_TIMEOUT` gives another.
const STALL_TIME: Duration = Duration::from_secs(120);

/// The values of the variables `AWS_…` that are not empty.
type Variables = BTreeMap<String, String>;

/// A prefix in a bucket.
pub(super) struct Bucket {
    pub store: Arc<dyn ObjectStore>,
    /// The same place for uploads with a checksum, once the server has asked for one. Others refuse that header, and SHA-256
    /// costs more than all other work.
    checked: OnceLock<Arc<dyn ObjectStore>>,
    /// The same place for deletions of many objects in one request, which not every server has.
    bulk: OnceLock<Option<Arc<dyn ObjectStore>>>,
    builder: AmazonS3Builder,
    prefix: Name,
}

impl Bucket {
    /// Takes `BUCKET/PREFIX`. Contacts nothing yet.
    pub fn open(place: &str, cloud_credentials: bool) -> Result<Bucket> {
        let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
        let mut variables: Variables = env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_str()?.trim().to_owned())))
            .filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty())
            .collect();
        let needs_keys = !cloud_credentials && !variables.contains_key("AWS_ACCESS_KEY_ID");
        let profile = Profile::of(&variables);
        // A default profile must not redirect a backup that has its settings in variables.
        if needs_keys || variables.contains_key("AWS_PROFILE") {
            profile.add_settings(&mut variables)?;
        }
        // Without keys, the library would ask the cloud's metadata address.
        let keys = needs_keys.then(|| profile.into_keys()).transpose()?;
        let mut builder = builder_of(&variables)?;
        if let Some(keys) = keys {
            builder = builder.with_credentials(Arc::new(keys));
        }
        ensure!(is_name(bucket), Usage(format!("`{bucket}` is not the name of a bucket")));
        let (builder, prefix) = (builder.with_bucket_name(bucket), Name::parse(prefix)?);
        let store = build(builder.clone().with_disable_bulk_delete(true), &prefix)
            .map_err(|error| without_secrets(&error))?;
        Ok(Bucket { store, checked: OnceLock::new(), bulk: OnceLock::new(), builder, prefix })
    }

    /// Stores an object, with a checksum if the bucket needs one, as it does with Object Lock.
    pub async fn put(&self, name: &Name, payload: PutPayload) -> object_store::Result<PutResult> {
        if let Some(checked) = self.checked.get() {
            return checked.put(name, payload).await;
        }
        match self.store.put(name, payload.clone()).await {
            Err(error) if asks_for_checksum(&error) => {
                let checked =
                    build(self.builder.clone().with_checksum_algorithm(Checksum::SHA256), &self.prefix)?;
                let stored = checked.put(name, payload).await?;
                self.checked.get_or_init(|| checked);
                Ok(stored)
            }
            stored => stored,
        }
    }

    /// Returns a store that deletes many objects at once. It repeats no request: servers refuse that one in different ways, also
    /// with errors that look passing, and [`Bucket::store`] can delete the objects one by one.
    pub fn bulk(&self) -> Option<&Arc<dyn ObjectStore>> {
        let once = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        self.bulk.get_or_init(|| build(self.builder.clone().with_retry(once), &self.prefix).ok()).as_ref()
    }
}

/// S3 has no code for this error, only a message.
fn asks_for_checksum(error: &object_store::Error) -> bool {
    let text = error.to_string().to_ascii_lowercase();
    text.contains("content-md5") || text.contains("checksum")
}

fn build(builder: AmazonS3Builder, prefix: &Name) -> object_store::Result<Arc<dyn ObjectStore>> {
    Ok(Arc::new(PrefixStore::new(builder.build()?, prefix.clone())))
}

fn builder_of(variables: &Variables) -> Result<AmazonS3Builder> {
    // TLS and the seals protect the content, and SHA-256 would cost more than all other work.
    let (mut builder, mut options) =
        (AmazonS3Builder::new().with_unsigned_payload(true), ClientOptions::new());
    for (name, value) in variables {
        let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
        // The library panics if it cannot make a header or an address of these.
        let is_region = matches!(key, AmazonS3ConfigKey::Region | AmazonS3ConfigKey::DefaultRegion);
        let is_valid = if is_region { is_name(value) } else { !value.contains(char::is_control) };
        ensure!(is_valid, Usage(format!("{name} contains a line break or another wrong character")));
        match key {
            AmazonS3ConfigKey::Client(key) => options = options.with_config(key, value),
            _ => builder = builder.with_config(key, value),
        }
    }
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if let Some(endpoint) = endpoints.iter().find_map(|key| builder.get_config_value(key)) {
        let is_valid = endpoint.parse::<url::Url>().is_ok()
            && (endpoint.starts_with("https://") || endpoint.starts_with("http://"))
            && endpoint.chars().all(|it| it.is_ascii_alphanumeric() || "-._:/[]".contains(it));
        ensure!(
            is_valid,
            Usage("AWS_ENDPOINT_URL must have the form https://HOST or http://HOST:PORT".to_owned())
        );
        options = options.with_allow_http(endpoint.starts_with("http://"));
    }
    let stall = variables.get("AWS_TIMEOUT").map_or(Ok(STALL_TIME), |text| humantime::parse_duration(text));
    let Some(stall) = stall.ok().filter(|stall| !stall.is_zero()) else {
        bail!(Usage("AWS_TIMEOUT must be a time with a unit, such as 120s".to_owned()));
    };
    let mut authorities = Vec::new();
    if let Some(path) = variables.get("AWS_CA_BUNDLE") {
        authorities =
            read_pem(path.as_ref()).context("cannot read the file that AWS_CA_BUNDLE names")?.into_bytes();
        let all = Certificate::from_pem_bundle(&authorities).unwrap_or_default();
        ensure!(
            !all.is_empty(),
            Usage(format!("{path}, which AWS_CA_BUNDLE names, has no certificates in PEM"))
        );
        options = all.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let backoff = BackoffConfig { max_backoff: Duration::from_secs(5), ..BackoffConfig::default() };
    Ok(builder
        .with_client_options(options.with_timeout_disabled().with_read_timeout(stall))
        .with_http_connector(Connector { stall, authorities })
        .with_retry(RetryConfig { backoff, retry_timeout: RETRY_TIME, max_retries: usize::MAX }))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
}

pub(super) fn without_secrets(error: &object_store::Error) -> anyhow::Error {
    // The library's text ends before the cause of a failed connection.
    let cause = anyhow::Chain::new(error).next_back().map(ToString::to_string).unwrap_or_default();
    let mut text = error.to_string();
    if !text.contains(&cause) {
        text = format!("{text}: {cause}");
    }
    // An answer of S3 repeats the request after its message, also in hexadecimal.
    if let Some((message, _)) = text.split_once("</Message>") {
        text = format!("{message}</Message>");
    }
    let secrets = SECRETS.iter().filter_map(|name| env::var(name).ok()).chain(profile::secrets());
    let secrets = secrets.filter(|value| !value.trim().is_empty());
    anyhow!(secrets.fold(text, |text, secret| text.replace(secret.trim(), "(hidden)")).replace('\n', " "))
}
