//! Lua scripts and functions of Redis, in a sandbox.
