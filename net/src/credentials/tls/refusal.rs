//! Says in plain words why a certificate was refused, at either end of a connection.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use x509_parser::time::ASN1Time;

use super::Certificate;

/// Time between two log lines about refused certificates: any machine can present one.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Number of characters of a certificate's name that are shown.
const NAME_MAX: usize = 128;

/// Errors that rustls passes on from its verifier only by name, and their reasons.
const OTHER_REASONS: [(&str, &str); 7] = [
    (
        "CaUsedAsEndEntity",
        "the first certificate is that of an authority; put the owner's certificate first, then the intermediate ones",
    ),
    (
        "EndEntityUsedAsCa",
        "it is signed by a certificate that is not an authority (basicConstraints lacks CA:TRUE)",
    ),
    ("UnsupportedCertVersion", "it has X.509 version 1; issue it with extensions, such as extendedKeyUsage"),
    ("PathLenConstraintViolated", "its chain has more intermediate certificates than the authority allows"),
    ("NameConstraintViolation", "it has a name that its authority may not sign (nameConstraints)"),
    (
        "UnsupportedCriticalExtension",
        "it has a critical extension that RingKV does not know; issue it without",
    ),
    ("EmptyEkuExtension", "its list of key usages is empty; issue it with serverAuth and clientAuth"),
];

/// Returns the reason for an error of a handshake or a verification, with advice.
pub(super) fn explain(error: &Error) -> String {
    let refused = |why: &str| format!("the other end refused the certificate of this one: {why}");
    match error {
        Error::InvalidCertificate(error) => {
            format!("the certificate of the other end is refused: {}", reason(error))
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => refused(
            "it or an intermediate certificate has expired or is not valid yet; check the dates and both clocks",
        ),
        Error::AlertReceived(AlertDescription::UnknownCA) => refused(
            "it does not know the authority; check its ca_file, and that certificate_file has all intermediate certificates",
        ),
        Error::AlertReceived(AlertDescription::UnsupportedCertificate) => {
            refused("it has the wrong key usage; clients need clientAuth, and nodes also serverAuth")
        }
        Error::AlertReceived(AlertDescription::DecryptError) => {
            refused("a signature is wrong or too weak; check that its ca_file has the current authority")
        }
        Error::AlertReceived(AlertDescription::BadCertificate | AlertDescription::CertificateUnknown) => {
            refused(
                "it is not valid for the host name that was used, or is malformed; the other end reports the details",
            )
        }
        Error::InvalidMessage(_) => format!("{error}; check that both ends use TLS"),
        _ => {
            format!("{error}; check ca_file, the certificates' host names and expiry dates, and both clocks")
        }
    }
}

/// Returns why a chain of certificates is refused, with advice.
pub(super) fn reason_of(error: &Error, chain: &[CertificateDer<'_>]) -> String {
    let last = chain.last().and_then(|last| x509_parser::parse_x509_certificate(last).ok());
    match (error, last) {
        (Error::InvalidCertificate(error @ CertificateError::UnknownIssuer), Some((_, last))) => {
            format!(
                "{} (the last certificate is signed by {:?})",
                reason(error),
                shortened(&last.issuer().to_string())
            )
        }
        (Error::InvalidCertificate(error), _) => reason(error),
        _ => error.to_string(),
    }
}

fn reason(error: &CertificateError) -> String {
    let text = match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            return format!(
                "it or an intermediate certificate expired on {}; renew it, or check the clock",
                date(*not_after)
            );
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            return format!(
                "it or an intermediate certificate is not valid before {}; check the clocks",
                date(*not_before)
            );
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            // The verifier lists the names as `DnsName("a")` and `IpAddress(1.2.3.4)`.
            let name = |name: &String| {
                shortened(
                    name.split_once('(').map_or(name.as_str(), |(_, name)| name).trim_matches(['"', ')']),
                )
            };
            let names: Vec<String> = presented.iter().take(16).map(name).collect();
            if names.iter().any(|name| *name == expected.to_str()) {
                let address = expected.to_str();
                return format!(
                    "it has {address} as a DNS name; issue it again with the alternative name IP:{address}"
                );
            }
            return format!(
                "it is not valid for {}, only for the alternative names {names:?}; use one of these, or add the host, \
                 for example with `ringkv cert renew DIR --host HOST`",
                expected.to_str()
            );
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "it has the wrong key usage; clients need the extended key usage clientAuth, and nodes also serverAuth"
        }
        CertificateError::UnknownIssuer => {
            "its authority is unknown, or an intermediate certificate is missing; add the authority to ca_file, or append \
             the intermediate certificates to certificate_file"
        }
        CertificateError::BadSignature => {
            "its signature is wrong or its key too short; ca_file may have another authority with the same name"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "it is signed with an algorithm that is not supported, such as SHA-1; use SHA-256 with ECDSA or RSA"
        }
        CertificateError::BadEncoding => "it is not a valid X.509 certificate",
        other => {
            let name = format!("{other:?}");
            let known = OTHER_REASONS.iter().find(|(known, _)| name.contains(known));
            return known.map_or_else(|| format!("it is invalid ({name})"), |(_, why)| (*why).to_owned());
        }
    };
    text.to_owned()
}

pub(super) fn date(time: UnixTime) -> String {
    let date = i64::try_from(time.as_secs()).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    date.map_or_else(|| format!("second {}", time.as_secs()), |date| date.to_string())
}

fn shortened(name: &str) -> String {
    name.chars().take(NAME_MAX).collect()
}

/// Verifies the certificates of clients, and logs why it refuses one. TLS tells the client only a number.
#[derive(Debug)]
pub(super) struct LoggingVerifier {
    verifier: Arc<dyn ClientCertVerifier>,
    logged_at: Mutex<Option<Instant>>,
}

impl LoggingVerifier {
    pub(super) fn new(verifier: Arc<dyn ClientCertVerifier>) -> LoggingVerifier {
        LoggingVerifier { verifier, logged_at: Mutex::new(None) }
    }
}

impl ClientCertVerifier for LoggingVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifier.verify_client_cert(own, intermediates, now).inspect_err(|error| {
            let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
            if logged_at.is_none_or(|at| at.elapsed() >= LOG_PAUSE) {
                *logged_at = Some(Instant::now());
                let name = Certificate::parse(own).map(|own| shortened(&own.subject.to_string()));
                let why = reason_of(error, std::slice::from_ref(intermediates.last().unwrap_or(own)));
                tracing::warn!(name, "refused the certificate of a client or node: {why}");
            }
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, own, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, own, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
