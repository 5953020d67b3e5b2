//! Uses any bytes as ACL rules, an `Authorization` header, a certificate, and a proof of the cluster secret. A file that
//! includes this one must provide the modules `rules` and `login`.

use bytes::Bytes;
use net::credentials::{Certificate, Secret};
use net::{Frame, FrameKind, RequestId};

use super::{login, rules};

/// Checks that nothing panics, that a stored user is read back unchanged, and that no proof is accepted.
pub fn credentials(data: &[u8]) {
    let mut user = rules::User::default();
    for rule in String::from_utf8_lossy(data).split('\n') {
        let before = user.clone();
        assert!(user.apply(rule).is_ok() || user == before, "an invalid rule changes nothing: {rule}");
        assert!(!rules::shown(rule).starts_with(['>', '<', '#', '!']));
    }
    assert!(rules::User::parse(&user.to_string()).as_ref() == Ok(&user), "{user}");

    if let Some((name, password)) = login::parse(data) {
        assert!(!name.contains(&b':') && name.len() + password.len() < data.len());
    }
    let _ = Certificate::parse(data);

    let secret = Secret::new(&"s".repeat(32)).expect("long enough");
    let payload = Bytes::copy_from_slice(data);
    let frame = Frame { kind: FrameKind::Challenge, id: RequestId(0), meta: Bytes::new(), payload };
    assert!(secret.challenge().0.finish(&frame, "").is_err());
    assert!(secret.respond(&frame, "").and_then(|(server, _)| server.finish(&frame)).is_err());
}
