//! `[security]`: the credentials of the node, and which machines and web pages may reach its ports.

use std::path::{Path, PathBuf};

use net::credentials::{Credentials, FileError, Secret, Subject, Tls, TlsFiles, existing_path};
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
    pub fn secret_files(&self) -> impl Iterator<Item = &Path> {
        self.key_file.iter().chain(&self.secret_file).map(PathBuf::as_path)
    }

    /// Reads the credentials of `node`. Relative paths begin at `dir`, so that a node's directory can be copied anywhere.
    pub(super) fn load(&mut self, dir: &Path, node: &ClusterNode) -> Result<(), ConfigError> {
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
                let owner = tls.certificate().expect("it was given").subject;
                if owner != Subject::Node(node.id) {
                    let why = format!(
                        "the certificate belongs to `{owner}`; use one with the common name `node {}`",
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
