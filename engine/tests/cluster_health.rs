//! Probes and commands tell whether a node can do its part, and when the next one may stop.
