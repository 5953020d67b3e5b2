//! The certificate authority of a cluster. Keys are ECDSA P-256, which all TLS clients support.

use std::time::{Duration, SystemTime};

use net::credentials::{Subject, random_bytes};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_DAYS: u32 = 3650;
/// The usual validity of a certificate. Apple's systems refuse more than 825 days.
pub const CERTIFICATE_DAYS: u32 = 730;
/// Certificates are backdated, for machines whose clocks are behind.
const BACKDATED_DAYS: u32 = 30;

/// A certificate and its private key, in PEM.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
}

/// Creates a new authority.
pub fn create() -> Result<Issued, Error> {
    // While an authority is replaced, the two must have different names.
    let name = format!("RingKV authority {}", hex::encode(random_bytes::<4>()));
    let mut params = params(name, Vec::new(), AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    Ok(Issued { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Issues a certificate with a new key. A node's certificate is also a server certificate for `hosts`.
pub fn issue(authority: &Issued, subject: &Subject, hosts: Vec<String>, days: u32) -> Result<Issued, Error> {
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate, KeyPair::from_pem(&authority.key)?)?;
    let mut params = params(subject.to_string(), hosts, days)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if matches!(subject, Subject::Node(_)) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let key = KeyPair::generate()?;
    Ok(Issued { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
}

fn params(name: String, hosts: Vec<String>, days: u32) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now();
    params.not_before = (now - DAY * BACKDATED_DAYS).into();
    params.not_after = (now + DAY * days).into();
    Ok(params)
}
