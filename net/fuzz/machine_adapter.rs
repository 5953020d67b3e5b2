//! The part of the state machine that the HTTP routes use, compiled here like the parsers in `http_adapter.rs`.

#[path = "../../engine/machine/src/machine/directive.rs"]
pub mod directive;

pub use redis;
