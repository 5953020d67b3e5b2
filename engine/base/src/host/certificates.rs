//! The expiry of the node's certificates, for the log and for `ringkv doctor`.

use std::time::{SystemTime, UNIX_EPOCH};

use net::credentials::Tls;

const DAY_S: u64 = 24 * 60 * 60;
/// Time before the expiry from which a certificate should be replaced; at most a third of its validity.
const CERTIFICATE_WARNING_S: u64 = 30 * DAY_S;
/// The same for an authority, which all clients must learn too.
const AUTHORITY_WARNING_S: u64 = 180 * DAY_S;

/// The state of one certificate.
pub struct Expiry {
    /// A sentence that names the certificate, and says when it expires.
    pub text: String,
    /// True if other nodes and clients accept it now.
    pub is_valid: bool,
    /// What to do; `None` if there is enough time.
    pub remedy: Option<&'static str>,
}

/// Returns the state of the node's certificate or, if that expires first, of an intermediate one; and of its authority.
pub fn expiries(tls: &Tls) -> Vec<Expiry> {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let expiry = |what: &str, valid: std::ops::Range<u64>, warning_s: u64, remedy| {
        let left_s = valid.end.saturating_sub(now_s);
        let is_valid = valid.contains(&now_s);
        let text = match is_valid {
            // A part of the current second has passed.
            true => format!("{what} expires in {} days", (left_s - 1) / DAY_S),
            false if left_s == 0 => format!("{what} has expired, so new connections can fail"),
            false => format!("{what} is not valid yet, or the clock of this machine is wrong"),
        };
        let is_due = left_s < warning_s.min(valid.end.saturating_sub(valid.start) / 3);
        Expiry { text, is_valid, remedy: (is_due || !is_valid).then_some(remedy) }
    };
    let own = tls.certificate().zip(tls.chain_validity_s()).map(|(own, chain)| {
        let own = own.not_before_s..own.not_after_s;
        // The node's own certificate is named if it is the reason.
        if own.contains(&now_s) && (chain.end < own.end || chain.start > now_s) {
            let remedy = "get a new chain from your authority, and write it to certificate_file";
            // The certificate may be much younger than the intermediate one, and must not shorten the warning.
            let start = if chain.start > now_s { chain.start } else { 0 };
            return expiry("an intermediate certificate of this node", start..chain.end, CERTIFICATE_WARNING_S, remedy);
        }
        let remedy = "run `ringkv cert renew`, or get a new one from your own authority, and copy the files to this node";
        expiry("the certificate of this node", own, CERTIFICATE_WARNING_S, remedy)
    });
    let remedy = "replace the authority; see docs/security.md";
    let authority = expiry(
        "the certificate of the authority",
        0..tls.authority_not_after_s(),
        AUTHORITY_WARNING_S,
        remedy,
    );
    own.into_iter().chain([authority]).collect()
}
