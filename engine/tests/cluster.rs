//! All tests that start real nodes. They are one binary, because each test binary compiles the harness and links the
//! engine again.

#[path = "http/client.rs"]
mod client;
#[path = "harness/harness.rs"]
mod harness;

mod cluster_admin;
mod cluster_bad_input;
mod cluster_bench;
mod cluster_cli;
mod cluster_client_library;
mod cluster_client_memory;
mod cluster_clocks;
mod cluster_compression;
mod cluster_cores;
mod cluster_crash_all;
mod cluster_demo;
mod cluster_differential;
mod cluster_dump;
mod cluster_durable;
mod cluster_elastic;
mod cluster_failover;
mod cluster_full_disks;
mod cluster_health;
mod cluster_hosts;
mod cluster_http;
mod cluster_identity;
mod cluster_invalid_messages;
mod cluster_join;
mod cluster_members;
mod cluster_monitoring;
mod cluster_moves;
mod cluster_names;
mod cluster_observe;
mod cluster_overload;
mod cluster_package;
mod cluster_programs;
mod cluster_protocol;
mod cluster_python;
mod cluster_recover;
mod cluster_redis_abuse;
mod cluster_redis_as_they_are;
mod cluster_redis_cli;
mod cluster_redis_clients;
mod cluster_redis_habits;
mod cluster_redis_order;
mod cluster_releases;
mod cluster_resp;
mod cluster_scan;
mod cluster_security;
mod cluster_semantics;
mod cluster_sessions;
mod cluster_snapshot;
mod cluster_split;
mod cluster_split_walk;
mod cluster_start;
mod cluster_storm;
mod cluster_strace;
mod cluster_supervised;
mod cluster_tls;
mod cluster_upgrade;
mod cluster_users;
mod cluster_values;
