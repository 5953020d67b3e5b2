//! The parsers of the HTTP adapter. They belong to the server's crate, whose storage engine would have to be
//! built with the fuzzer's flags. The parsers do not need the rest of that crate, so their files are compiled
//! here.

#[path = "../../engine/node/src/frontends/http/body.rs"]
pub mod body;
#[path = "../../engine/node/src/frontends/http/query.rs"]
pub mod query;
#[path = "../../engine/node/src/frontends/http/reply.rs"]
pub mod reply;
#[path = "../../engine/node/src/frontends/http/route.rs"]
pub mod route;
#[path = "../../engine/node/src/frontends/http/scan.rs"]
pub mod scan;
