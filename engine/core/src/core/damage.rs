//! Damaged, lost and different data: how a core finds them, and repairs them from other replicas.

pub(super) mod digests;
pub(super) mod healing;
pub(super) mod lost;
pub(super) mod scrub;
