//! Slow readers and unfinished requests stay within the memory that a node has for its clients.
