//! The cluster secret, and the handshake in which both ends prove that they know it without sending it.
//!
//! ```text
//!   client ── client nonce ─────────────────────────────────▶ server
//!          ◀─ server nonce, HMAC("server", both nonces) ─────
//!          ── HMAC("client", both nonces) ──────────────────▶
//! ```
//!
//! Each step is the payload of a [`FrameKind::Challenge`] frame; the hello follows. The nonces prevent the replay of a
//! proof, and the two labels prevent its use in the other direction. The HMACs also cover the server's IP address and
//! port, so a process on the port of a stopped node cannot relay a handshake to another node. Later frames are not
//! protected: that needs TLS.

use std::path::Path;

use aws_lc_rs::hmac;
use bytes::BytesMut;

use super::{FileError, check_line_ends, random_bytes, read_text};
use crate::frame::{Frame, FrameKind, FrameWriter};
use crate::types::RequestId;

const NONCE_BYTES: usize = 32;
/// Any client gets a proof from the server, and can try secrets against it. So the secret must be long.
const SECRET_BYTES_MIN: usize = 32;

/// The beginning of a client's nonce. Without it, nodes up to e22ae1d0 count the blanks around their secret as a part of it.
const TRIMS: &[u8; 4] = b"trim";

type Nonce = [u8; NONCE_BYTES];

/// The secret of a cluster.
#[derive(Clone, Debug)]
pub struct Secret {
    key: hmac::Key,
}

/// The other end has not proved that it knows the secret. Close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the other end does not have the same cluster secret; use the same secret_file everywhere, and connect without a proxy or NAT"
)]
pub struct WrongSecret;

/// A client that waits for the server's proof.
pub struct ClientHandshake<'a> {
    secret: &'a Secret,
    client: Nonce,
}

/// A server that waits for the client's proof.
pub struct ServerHandshake<'a> {
    key: &'a hmac::Key,
    expected: Vec<u8>,
}

impl Secret {
    /// Returns `None` if the text has fewer than 32 bytes. Blanks around it are not part of the secret.
    #[must_use]
    pub fn new(text: &str) -> Option<Secret> {
        let text = text.trim().as_bytes();
        (text.len() >= SECRET_BYTES_MIN).then(|| Secret { key: hmac::Key::new(hmac::HMAC_SHA256, text) })
    }

    /// Reads the secret from a file.
    ///
    /// # Errors
    /// [`FileError`]
    pub fn load(path: &Path) -> Result<Secret, FileError> {
        let why =
            "a cluster secret needs at least 32 random characters; make one with `openssl rand -hex 32`";
        let text = read_text(path).map_err(|error| FileError::new(path, error))?;
        let remedy = "save the file with LF or as one line. That changes the cluster secret, so stop all nodes, and give the \
                      new file to all nodes and profiles";
        check_line_ends(path, &text, text.trim(), remedy)?;
        Secret::new(&text).ok_or_else(|| FileError::new(path, why))
    }

    /// Begins the handshake as the client. Returns the frame to send.
    #[must_use]
    pub fn challenge(&self) -> (ClientHandshake<'_>, BytesMut) {
        let mut client: Nonce = random_bytes();
        client[..TRIMS.len()].copy_from_slice(TRIMS);
        (ClientHandshake { secret: self, client }, encode(&client))
    }

    /// Answers the first frame of a client that has connected to `address` (`IP:PORT`). Returns the frame to send.
    ///
    /// # Errors
    /// [`WrongSecret`]
    pub fn respond(
        &self,
        frame: &Frame,
        address: &str,
    ) -> Result<(ServerHandshake<'_>, BytesMut), WrongSecret> {
        let client: &Nonce = payload(frame)?.try_into().map_err(|_| WrongSecret)?;
        let server = random_bytes();
        let key = &self.key;
        let proof = hmac::sign(key, &signed(b"server", client, &server, address));
        let handshake = ServerHandshake { key, expected: signed(b"client", client, &server, address) };
        Ok((handshake, encode(&[&server[..], proof.as_ref()].concat())))
    }
}

impl ClientHandshake<'_> {
    /// Verifies the proof of the server at `address` (`IP:PORT`). Returns the frame with the client's proof.
    ///
    /// # Errors
    /// [`WrongSecret`]
    pub fn finish(self, frame: &Frame, address: &str) -> Result<BytesMut, WrongSecret> {
        let (server, proof) = payload(frame)?.split_first_chunk().ok_or(WrongSecret)?;
        let expected = signed(b"server", &self.client, server, address);
        let key = &self.secret.key;
        hmac::verify(key, &expected, proof).map_err(|_| WrongSecret)?;
        Ok(encode(hmac::sign(key, &signed(b"client", &self.client, server, address)).as_ref()))
    }
}

impl ServerHandshake<'_> {
    /// Verifies the client's proof.
    ///
    /// # Errors
    /// [`WrongSecret`]
    pub fn finish(self, frame: &Frame) -> Result<(), WrongSecret> {
        hmac::verify(self.key, &self.expected, payload(frame)?).map_err(|_| WrongSecret)
    }
}

fn signed(label: &[u8; 6], client: &Nonce, server: &Nonce, address: &str) -> Vec<u8> {
    [&label[..], client, server, address.as_bytes()].concat()
}

fn payload(frame: &Frame) -> Result<&[u8], WrongSecret> {
    (frame.kind == FrameKind::Challenge).then_some(&frame.payload[..]).ok_or(WrongSecret)
}

fn encode(payload: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    let frame =
        FrameWriter::begin(&mut out, FrameKind::Challenge, RequestId(0), &[], payload.len(), u32::MAX);
    let mut frame = frame.expect("the frame is short");
    frame.put(payload);
    frame.finish();
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameDecoder;

    fn frame(bytes: &[u8]) -> Frame {
        let mut decoder = FrameDecoder::new(0, 1024);
        decoder.feed(bytes);
        decoder.next_frame().unwrap().unwrap()
    }

    #[test]
    fn only_a_fresh_proof_of_the_same_secret_is_accepted() {
        let [secret, other] = ["a", "b"].map(|letter| Secret::new(&letter.repeat(32)).unwrap());
        let (client, challenge) = secret.challenge();
        let respond = || secret.respond(&frame(&challenge), "a:1").unwrap();
        let (server, response) = respond();
        let proof = frame(&client.finish(&frame(&response), "a:1").unwrap());
        assert_eq!(server.finish(&proof), Ok(()));

        assert_eq!(respond().0.finish(&proof), Err(WrongSecret), "a replayed proof of the client");
        assert_eq!(
            secret.challenge().0.finish(&frame(&response), "a:1"),
            Err(WrongSecret),
            "and of the server"
        );
        let (server, response) = respond();
        let reflected = encode(&frame(&response).payload[NONCE_BYTES..]);
        assert_eq!(server.finish(&frame(&reflected)), Err(WrongSecret), "the server's own proof");
        let (client, challenge) = other.challenge();
        let (_, response) = secret.respond(&frame(&challenge), "a:1").unwrap();
        assert_eq!(client.finish(&frame(&response), "a:1"), Err(WrongSecret));
        let (client, challenge) = secret.challenge();
        let (_, response) = secret.respond(&frame(&challenge), "a:1").unwrap();
        assert_eq!(client.finish(&frame(&response), "a:2"), Err(WrongSecret), "a relayed handshake");
        assert!(Secret::new("short").is_none());
    }

    #[test]
    fn blanks_around_a_secret_are_ignored() {
        let plain = "a".repeat(32);
        let [saved, plain] = [format!(" {plain} \r\n"), plain].map(|text| Secret::new(&text).unwrap());
        let (client, challenge) = saved.challenge();
        assert!(frame(&challenge).payload.starts_with(b"trim"));
        let (server, response) = plain.respond(&frame(&challenge), "a:1").unwrap();
        assert_eq!(server.finish(&frame(&client.finish(&frame(&response), "a:1").unwrap())), Ok(()));
        assert!(Secret::new(&format!("{:32}", "short")).is_none());
    }
}
