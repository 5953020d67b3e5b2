//! `[security]`: the credentials of the node, and which machines and web pages may reach its ports.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use net::credentials::{Credentials, FileError, Secret, Subject, Tls, TlsFiles, existing_path};
use net::notation;
use serde::Deserialize;

use super::{ClusterNode, ConfigError, invalid};

/// `[security]`: access to the ports.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Security {
    /// Allows ports that other machines can reach without authentication.
    pub open: bool,
    /// Host names under which HTTP clients reach the node, in addition to the names in the other sections.
    pub http_hosts: Vec<String>,
    /// The certificates of the trusted authorities. With it, all ports use TLS, and clients must log in.
    pub ca_file: Option<PathBuf>,
    /// The certificate of this node.
    pub certificate_file: Option<PathBuf>,
    /// Its private key.
    pub key_file: Option<PathBuf>,
    /// The cluster secret, with which nodes without TLS authenticate each other.
    pub secret_file: Option<PathBuf>,
    /// Entries `ID=NAME`. A certificate with that alternative name belongs to the node.
    pub node_names: Vec<String>,
    /// The contents of these files.
    #[serde(skip)]
    pub credentials: Credentials,
}

/// How the nodes of a cluster authenticate each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protection {
    /// They do not.
    #[default]
    None,
    /// With the cluster secret.
    Secret,
    /// With certificates.
    Tls {
        /// True if the user `default` may be without a password.
        open: bool,
    },
}

impl Security {
    /// Returns how the nodes authenticate each other.
    pub fn protection(&self) -> Protection {
        match &self.credentials {
            Credentials { tls: Some(_), .. } => Protection::Tls { open: self.open },
            Credentials { secret: Some(_), .. } => Protection::Secret,
            _ => Protection::None,
        }
    }

    /// Returns the files that only the node should be able to read.
    pub(crate) fn secret_files(&self) -> impl Iterator<Item = &Path> {
        self.key_file.iter().chain(&self.secret_file).map(PathBuf::as_path)
    }

    /// Reads the credentials of `node`. Relative paths begin at `dir`, so that a node's directory can be copied anywhere.
    pub(super) fn load(&mut self, dir: &Path, node: &ClusterNode) -> Result<(), ConfigError> {
        let names = node_names(&self.node_names).or_else(|why| invalid("security.node_names", why))?;
        let mut files =
            [&mut self.ca_file, &mut self.certificate_file, &mut self.key_file, &mut self.secret_file];
        for file in files.iter_mut().filter_map(|file| file.as_mut()) {
            *file = existing_path(dir, file).or_else(|why| invalid("security", why))?;
        }
        let unusable = |error: FileError| ConfigError::Invalid { key: "security", why: error.to_string() };
        match files.map(|file| file.clone()) {
            [None, None, None, secret] => {
                self.credentials.secret =
                    secret.as_deref().map(Secret::load).transpose().map_err(unusable)?;
            }
            [Some(ca), Some(certificate), Some(key), None] => {
                let tls = Tls::load(TlsFiles { ca, identity: Some((certificate, key)) }).map_err(unusable)?;
                let tls = tls.with_node_names(names);
                let owner = tls.certificate().expect("it was given").subject;
                if owner != Subject::Node(node.id) {
                    let why = format!(
                        "the certificate belongs to `{owner}`; use one with the common name `node {0}`, or on every node add \
                         \"{0}=NAME\" to security.node_names, with an alternative name of this certificate that no other \
                         has; it must not have the name of another node",
                        node.id
                    );
                    return invalid("security.certificate_file", why);
                }
                let tls = tls.serving(&[node.binary.clone(), node.peer.clone()]).map_err(unusable)?;
                self.credentials.tls = Some(tls);
            }
            _ => {
                return invalid(
                    "security",
                    "set either all of ca_file, certificate_file and key_file, or only secret_file",
                );
            }
        }
        Ok(())
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        match self.http_hosts.iter().find(|host| host.is_empty() || !host.bytes().all(fits)) {
            Some(host) => {
                let why = format!("`{host}` is not a host name; write it without http:// and port");
                invalid("security.http_hosts", why)
            }
            None => Ok(()),
        }
    }
}

/// Parses entries of the form `ID=NAME`.
fn node_names(entries: &[String]) -> Result<Vec<(u64, String)>, String> {
    let mut names: Vec<(u64, String)> = Vec::new();
    for entry in entries {
        let parts = entry.split_once('=').and_then(|(id, name)| Some((id.trim().parse().ok()?, name)));
        let (id, name) =
            parts.ok_or_else(|| format!("`{entry}` is not ID=NAME, such as 1=kv-1.example.com"))?;
        let name = notation::host(name)?;
        // Certificates give IPv6 addresses in their shortest form.
        let name = name.parse::<IpAddr>().map_or(name, |ip| ip.to_string());
        if name.starts_with('*') || names.iter().any(|(_, other)| other.eq_ignore_ascii_case(&name)) {
            return Err(format!(
                "`{name}` is a wildcard or is listed twice; each node needs a name of its own"
            ));
        }
        names.push((id, name));
    }
    Ok(names)
}
