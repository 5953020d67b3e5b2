//! The Raft groups of a core: how their replicas come and go, which voter leads, when they hibernate, and splits.

pub(super) mod balance;
pub(super) mod creation;
pub(super) mod handover;
pub(super) mod hibernate;
pub(super) mod leaders;
pub(super) mod membership;
pub(super) mod replicas;
pub(super) mod split;
