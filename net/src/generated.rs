//! Code the FlatBuffers compiler made from `schema/`; see `schema/README.md`. Never edited by hand.

mod client_generated;
mod frame_generated;
mod peer_generated;

pub use client_generated::ringkv::wire as client;
pub use frame_generated::ringkv::wire as frame;
pub use peer_generated::ringkv::peer;
