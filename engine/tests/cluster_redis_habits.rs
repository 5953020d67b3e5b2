//! What users and tools of Redis take for granted: `WATCH`, `INFO`, `ACL` rules and the `CLUSTER` replies.
