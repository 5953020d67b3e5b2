//! Certificates and keys from PEM files, as configurations of rustls.
//!
//! The common name of a certificate says who its owner is: `node 3` is a node, and any other name is a user. User
//! names have no spaces, so no user can be mistaken for a node. If an authority does not sign such names, the operator
//! assigns an alternative name to each node instead (`NodeNames`).
//!
//! Sessions are never resumed: each connection is verified against the authorities that are trusted at that time.

mod refusal;

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig};
use x509_parser::extensions::GeneralName;

use super::FileError;
use super::pem::{ENCRYPTED, read_pem};
use refusal::LoggingVerifier;

/// The first byte that a TLS client sends. No other protocol of a node begins with it.
pub const FIRST_BYTE: u8 = 0x16;

/// The PEM files for TLS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificates of the trusted authorities.
    pub ca: PathBuf,
    /// The certificate chain of this end, and its private key. A client with a password needs none.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The owner of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The node with this id.
    Node(u64),
    /// The user with this name.
    User(String),
}

impl fmt::Display for Subject {
    /// Writes the common name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Node(id) => write!(f, "node {id}"),
            Subject::User(name) => f.write_str(name),
        }
    }
}

/// The fields of a certificate that RingKV uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The owner.
    pub subject: Subject,
    /// The host names and IP addresses for which it is valid.
    pub hosts: Vec<String>,
    /// The start of its validity, in seconds since 1970.
    pub not_before_s: u64,
    /// The end of its validity, likewise.
    pub not_after_s: u64,
}

impl Certificate {
    /// Parses a certificate in DER, without verifying it.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let name = name.unwrap_or_default();
        let node = name.strip_prefix("node ").and_then(|id| id.parse().ok());
        let names = parsed.subject_alternative_name().ok()?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Some(Certificate {
            subject: node.map_or_else(|| Subject::User(name.to_owned()), Subject::Node),
            hosts: names.iter().flat_map(|names| &names.value.general_names).filter_map(host_of).collect(),
            not_before_s: seconds(parsed.validity().not_before),
            not_after_s: seconds(parsed.validity().not_after),
        })
    }

    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// [`FileError`]
    pub fn load(path: &Path) -> Result<Certificate, FileError> {
        parse_from(path, &read_chain(path)?[0])
    }
}

/// The ids of nodes, each with an alternative name that only its certificate has.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeNames(Arc<[(u64, String)]>);

impl NodeNames {
    /// Returns the owner of a certificate. Names must be equal, so a wildcard matches none. A certificate with the names
    /// of several nodes belongs to none of them.
    pub(crate) fn owner(&self, certificate: &Certificate) -> Subject {
        let has = |name: &str| certificate.hosts.iter().any(|host| host.eq_ignore_ascii_case(name));
        let mut nodes = self.0.iter().filter(|(_, name)| has(name)).map(|(id, _)| *id);
        match (&certificate.subject, nodes.next()) {
            (Subject::User(_), Some(id)) if nodes.all(|other| other == id) => Subject::Node(id),
            (subject, _) => subject.clone(),
        }
    }
}

/// The current certificates of a client or node. Clones share them.
#[derive(Clone)]
pub struct Tls {
    files: Arc<TlsFiles>,
    /// The addresses at which this end is a server.
    addresses: Arc<[String]>,
    pub(crate) node_names: NodeNames,
    current: Arc<Mutex<Arc<Loaded>>>,
}

struct Loaded {
    /// The certificates of the authorities and of this end, to detect a change.
    chains: [Chain; 2],
    client: Arc<ClientConfig>,
    own: Option<Own>,
    roots: Arc<RootCertStore>,
    authority_not_after_s: u64,
}

/// The identity of this end.
struct Own {
    certificate: Certificate,
    /// The time in which the certificate and the intermediate ones that it needs are valid.
    valid_s: Range<u64>,
    server: Arc<ServerConfig>,
}

type Chain = Vec<CertificateDer<'static>>;

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

impl Tls {
    /// Reads the files. An expired certificate is accepted, because the clock may be wrong.
    ///
    /// # Errors
    /// [`FileError`] if a file cannot be read, the key does not match the certificate, or no trusted authority has
    /// signed the certificate.
    pub fn load(files: TlsFiles) -> Result<Tls, FileError> {
        let loaded = Loaded::new(&files, files.read_chains()?)?;
        Ok(Tls {
            files: Arc::new(files),
            addresses: Arc::new([]),
            node_names: NodeNames::default(),
            current: Arc::new(Mutex::new(Arc::new(loaded))),
        })
    }

    /// Internal: takes a certificate with one of these alternative names for that of the node with the id.
    #[doc(hidden)]
    #[must_use]
    pub fn with_node_names(self, names: Vec<(u64, String)>) -> Tls {
        Tls { node_names: NodeNames(names.into()), ..self }
    }

    /// Checks that clients accept this end as the server at these addresses (`host:port`). [`Tls::reload`] then checks that
    /// too.
    ///
    /// # Errors
    /// [`FileError`] if the certificate lacks a host, or the key usage of a server.
    pub fn serving(self, addresses: &[String]) -> Result<Tls, FileError> {
        self.current().check_server(&self.files, addresses)?;
        Ok(Tls { addresses: addresses.into(), ..self })
    }

    /// Reads the files again. Returns true if they have changed: new connections then use them, and open ones
    /// continue.
    ///
    /// # Errors
    /// As for [`Tls::load`], and if the new certificate has another owner or is not valid now. The former
    /// certificates stay in use.
    pub fn reload(&self) -> Result<bool, FileError> {
        let (chains, former) = (self.files.read_chains()?, self.current());
        if chains == former.chains {
            return Ok(false);
        }
        let loaded = Loaded::new(&self.files, chains)?;
        if let (Some((path, _)), Some(own), Some(old)) = (&self.files.identity, &loaded.own, &former.own) {
            let [new, old] = [own, old].map(|it| self.node_names.owner(&it.certificate));
            if new != old {
                return Err(FileError::new(path, format!("it belongs to `{new}`, not to `{old}`")));
            }
            if !own.valid_s.contains(&UnixTime::now().as_secs()) {
                let [start, end] = [own.valid_s.start, own.valid_s.end].map(|it| refusal::date(time_of(it)));
                let why = format!(
                    "it has expired or is not valid yet: its chain is valid from {start} to {end}; check the clock"
                );
                return Err(FileError::new(path, why));
            }
        }
        loaded.check_server(&self.files, &self.addresses)?;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(loaded);
        Ok(true)
    }

    /// Returns the configuration for a connection to a server.
    #[must_use]
    pub fn client(&self) -> Arc<ClientConfig> {
        self.current().client.clone()
    }

    /// Returns the configuration for a connection from a client, which may or may not present a certificate.
    ///
    /// # Panics
    /// If this end has no certificate.
    #[must_use]
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().own.as_ref().expect("a server has a certificate").server.clone()
    }

    /// Returns the certificate of this end.
    #[must_use]
    pub fn certificate(&self) -> Option<Certificate> {
        let own = self.current().own.as_ref()?.certificate.clone();
        Some(Certificate { subject: self.node_names.owner(&own), ..own })
    }

    /// Returns the time in which the certificate of this end and the intermediate ones that it needs are all valid, in seconds
    /// since 1970.
    #[must_use]
    pub fn chain_validity_s(&self) -> Option<Range<u64>> {
        self.current().own.as_ref().map(|own| own.valid_s.clone())
    }

    /// Returns when the authority of this end's certificate expires, in seconds since 1970. Without a certificate, it is
    /// the trusted authority that expires first.
    #[must_use]
    pub fn authority_not_after_s(&self) -> u64 {
        self.current().authority_not_after_s
    }

    fn current(&self) -> Arc<Loaded> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl TlsFiles {
    fn read_chains(&self) -> Result<[Chain; 2], FileError> {
        let own = self.identity.as_ref().map(|(certificate, _)| read_chain(certificate));
        Ok([read_chain(&self.ca)?, own.transpose()?.unwrap_or_default()])
    }
}

impl Loaded {
    fn new(files: &TlsFiles, chains: [Chain; 2]) -> Result<Loaded, FileError> {
        let [authorities, chain] = &chains;
        let (mut roots, mut authority_not_after_s) = (RootCertStore::empty(), u64::MAX);
        for authority in authorities {
            authority_not_after_s = authority_not_after_s.min(parse_from(&files.ca, authority)?.not_after_s);
            roots
                .add(authority.clone())
                .map_err(|error| FileError::new(&files.ca, refusal::reason_of(&error, &[])))?;
        }
        let roots = Arc::new(roots);
        let client = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let client = client.expect("the provider supports them").with_root_certificates(roots.clone());
        let (mut client, own) = match &files.identity {
            None => (client.with_no_client_auth(), None),
            Some((path, key_path)) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
                let verifier = verifier.allow_unauthenticated().build().expect("there is an authority");
                let parsed = chain.iter().map(|der| parse_from(path, der)).collect::<Result<Vec<_>, _>>()?;
                let verify =
                    |seconds| verifier.verify_client_cert(&chain[0], &chain[1..], time_of(seconds)).map(drop);
                let valid_s = validity_s(&parsed, verify).map_err(|error| {
                    let why = refusal::reason_of(&error, chain);
                    FileError::new(path, format!("it cannot be verified with {}: {why}", files.ca.display()))
                })?;
                authority_not_after_s = anchored_until_s(authorities, chain, &valid_s);
                let key = read_key(key_path)?;
                let mismatch = |error| match error {
                    rustls::Error::InconsistentKeys(_) => FileError::new(
                        key_path,
                        format!(
                            "it is not the key of {}; copy the key and the certificate together",
                            path.display()
                        ),
                    ),
                    _ => FileError::new(
                        key_path,
                        "its kind of key is not supported; use ECDSA, Ed25519, or RSA with at least 2048 bits",
                    ),
                };
                let verifier = Arc::new(LoggingVerifier::new(verifier));
                let server =
                    ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
                let server = server.expect("the provider supports them").with_client_cert_verifier(verifier);
                let mut server = server.with_single_cert(chain.clone(), key.clone_key()).map_err(mismatch)?;
                server.session_storage = Arc::new(NoServerSessionStorage {});
                server.send_tls13_tickets = 0;
                server.ignore_client_order = true;
                let client = client.with_client_auth_cert(chain.clone(), key).map_err(mismatch)?;
                (client, Some(Own { certificate: parsed[0].clone(), valid_s, server: Arc::new(server) }))
            }
        };
        client.resumption = Resumption::disabled();
        Ok(Loaded { chains, client: Arc::new(client), own, roots, authority_not_after_s })
    }

    fn check_server(&self, files: &TlsFiles, addresses: &[String]) -> Result<(), FileError> {
        let (Some((path, _)), Some(own), chain) = (&files.identity, &self.own, &self.chains[1]) else {
            return Ok(());
        };
        let refused = |error| FileError::new(path, refusal::reason_of(&error, chain));
        for address in addresses {
            let parsed = ParsedCertificate::try_from(&chain[0]).map_err(refused)?;
            let (time, algorithms) =
                (time_of(own.valid_s.end), provider().signature_verification_algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, &chain[1..], time, algorithms)
                .map_err(refused)?;
            let name =
                server_name(address).map_err(|error| FileError::new(path, format!("{address}: {error}")))?;
            verify_server_name(&parsed, &name).map_err(refused)?;
        }
        Ok(())
    }
}

/// Returns the name that the certificate of the server at `host:port` must contain.
///
/// # Errors
/// If the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// Describes a TLS error, with advice. Returns `None` for any other socket error.
#[must_use]
pub fn describe_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some(format!("TLS failed: {}", refusal::explain(error)))
}

fn time_of(seconds: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// Returns the time in which a chain is accepted, or why it never is. A chain may have certificates that it does not need,
/// such as an expired cross-signed one, so the verifier decides which dates count.
fn validity_s(
    chain: &[Certificate],
    verify: impl Fn(u64) -> Result<(), rustls::Error>,
) -> Result<Range<u64>, rustls::Error> {
    let (own, starts) = (&chain[0], chain.iter().map(|it| it.not_before_s));
    let nearest_s = UnixTime::now().as_secs().max(own.not_before_s).min(own.not_after_s);
    let valid_s = match verify(nearest_s) {
        Ok(()) => nearest_s,
        Err(error) => starts.clone().find(|start| verify(*start).is_ok()).ok_or(error)?,
    };
    let start = starts.filter(|start| *start <= valid_s && verify(start.saturating_sub(1)).is_err()).max();
    let ends = chain.iter().map(|it| it.not_after_s);
    let end = ends.filter(|end| *end >= valid_s && verify(end.saturating_add(1)).is_err()).min();
    Ok(start.unwrap_or(own.not_before_s)..end.unwrap_or(own.not_after_s))
}

/// Returns until when one of the authorities is valid that accept a chain now, or when it was valid. The others do not
/// concern it: a file of authorities often has expired ones, or an old and a renewed certificate of the same key.
fn anchored_until_s(authorities: &Chain, chain: &Chain, valid_s: &Range<u64>) -> u64 {
    let at_s = UnixTime::now().as_secs().max(valid_s.start).min(valid_s.end);
    let end_s = |authority: &CertificateDer<'static>| {
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone()).ok()?;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build().ok()?;
        verifier.verify_client_cert(&chain[0], &chain[1..], time_of(at_s)).ok()?;
        Some(Certificate::parse(authority)?.not_after_s)
    };
    authorities.iter().filter_map(end_s).max().unwrap_or(valid_s.end)
}

/// Returns the algorithms, with the fastest cipher first.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Reads at least one certificate.
fn read_chain(path: &Path) -> Result<Chain, FileError> {
    let text = read_pem(path)?;
    let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Chain, _>>().ok();
    let why = "it contains no certificate in PEM format";
    chain.filter(|chain| !chain.is_empty()).ok_or_else(|| FileError::new(path, why))
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, FileError> {
    let text = read_pem(path)?;
    let why = match text.contains("ENCRYPTED") {
        true => ENCRYPTED,
        false => "it contains no unencrypted private key in PEM format",
    };
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| FileError::new(path, why))
}

fn parse_from(path: &Path, der: &[u8]) -> Result<Certificate, FileError> {
    Certificate::parse(der).ok_or_else(|| FileError::new(path, "it contains an invalid certificate"))
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assigned_name_identifies_exactly_one_node() {
        let names = [(1, "a.corp"), (1, "old.corp"), (2, "b.corp")].map(|(id, name)| (id, name.to_owned()));
        let owner = |subject: &Subject, hosts: &[&str]| {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            let certificate =
                Certificate { subject: subject.clone(), hosts, not_before_s: 0, not_after_s: 0 };
            NodeNames(names.clone().into()).owner(&certificate)
        };
        let user = Subject::User("a.corp".to_owned());
        assert_eq!(owner(&user, &["kv.corp", "B.corp"]), Subject::Node(2));
        assert_eq!(owner(&user, &["a.corp", "old.corp"]), Subject::Node(1));
        assert_eq!(owner(&Subject::Node(3), &["a.corp"]), Subject::Node(3));
        for hosts in [&[][..], &["*.corp"], &["a.corp.example"], &["a.corp", "b.corp"]] {
            assert_eq!(owner(&user, hosts), user, "{hosts:?}");
        }
    }
}
