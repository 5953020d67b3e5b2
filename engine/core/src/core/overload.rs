//! What a core does when its disks or its replicas cannot keep up: it reports its condition, and slows writes down.

pub(super) mod catch_up;
pub(super) mod condition;
pub(super) mod pace;
pub(super) mod throttle;
