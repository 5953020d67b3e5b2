//! The commands of one Redis connection take effect in their order.
