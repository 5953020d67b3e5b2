//! The front ends.

pub use engine_node::frontends::{Frontends, Ports};

/// The HTTP interface without sockets.
pub mod http {
    pub use engine_node::frontends::http::{OPENAPI, PAGE, PAGE_SCRIPT};

    /// Request bodies with a key and a value.
    pub mod body {
        pub use engine_node::frontends::http::body::{
            Set, form_bytes_max, json_bytes_max, set_of_form, set_of_json,
        };
    }

    /// The cluster map as JSON.
    pub mod cluster {
        pub use engine_node::frontends::http::cluster::{describe, leaderless};
    }

    /// The HTTP port while the node starts.
    pub mod early {
        pub use engine_node::frontends::http::early::EarlyHttp;
    }

    /// Decides which web pages may use the HTTP port, from the host names in `Host` and `Origin`.
    pub mod hosts {
        pub use engine_node::frontends::http::hosts::Hosts;
    }

    /// Parses the `Authorization` header.
    pub mod login {
        pub use engine_node::frontends::http::login::parse;
    }

    /// The statistics of a node as Prometheus text, format 0.0.4.
    pub mod metrics {
        pub use engine_node::frontends::http::metrics::{
            CONTENT_TYPE, NodeFacts, render, render_client_memory, render_values,
        };
    }

    /// Health checks for supervisors and load balancers.
    pub mod probes {
        pub use engine_node::frontends::http::probes::{Outlook, answer_early, can_stop, health};
    }

    /// Parameters of a URL or a form.
    pub mod query {
        pub use engine_node::frontends::http::query::Query;
    }

    /// Redirects a client to the node that leads a key's shard, instead of forwarding the request.
    pub mod redirect {
        pub use engine_node::frontends::http::redirect::Elsewhere;
    }

    /// Replies.
    pub mod reply {
        pub use engine_node::frontends::http::reply::{BINARY, JSON, Problem, Reply, etag};
    }

    /// Statistics of the requests to each route, for all cores of the node.
    pub mod requests {
        pub use engine_node::frontends::http::requests::Requests;
    }

    /// Converts the head of a request to a `Route`.
    pub mod route {
        pub use engine_node::frontends::http::route::{
            Condition, Head, Known, Read, Route, Routed, Scan, WriteOptions, all, is_can_stop, is_hot_keys,
            number_of, paths, route, write_options,
        };
    }

    /// Scans as JSON.
    pub mod scan {
        pub use engine_node::frontends::http::scan::{
            cursor_of, item, position_after, position_of, put_bytes, wire_position,
        };
    }
}

/// The Redis protocol without sockets.
pub mod redis {
    pub use engine_node::frontends::redis::{
        Action, Call, Facts, Merge, Node, Registry, Row, Session, Shape, Task, Touches, moved,
    };

    /// The actions that a command requires from the driver.
    pub mod action {
        pub use engine_node::frontends::redis::action::{
            Action, Call, Merge, Shape, SlotSet, Slots, Task, Touches,
        };
    }

    /// Combines consecutive commands for one shard into one request.
    pub mod batch {
        #[doc(hidden)]
        #[allow(deprecated)]
        pub use engine_node::frontends::redis::batch::merge;
        pub use engine_node::frontends::redis::batch::{Cost, Longest, combine, count, count_marked, mark};
    }

    /// `INFO`.
    pub mod info {
        pub use engine_node::frontends::redis::info::{Facts, keyspace};
    }

    /// The number of keys in each namespace, for `INFO`.
    pub mod key_counts {
        pub use engine_node::frontends::redis::key_counts::{CHECK_PAUSE, Censuses, KeyCounts, Keys};
    }

    /// The Redis connections of all cores of a node, for `CLIENT` and `INFO`.
    pub mod registry {
        pub use engine_node::frontends::redis::registry::{Detail, Registry, Row};
    }

    /// The state of a client connection, and the interpretation of its commands.
    pub mod session {
        pub use engine_node::frontends::redis::session::{Node, Session};
    }

    /// What a node observes about itself over time.
    pub mod vitals {
        pub use engine_node::frontends::redis::vitals::{INTERVAL, Observation, Vitals};
    }
}
