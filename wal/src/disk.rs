//! The only interface for I/O: the same batches, tasks and plans go to real files or to a simulated disk.
//!
//! Every disk keeps the same promises: a write is reported when all of it is durable, concurrent writes may
//! land in any order, and a segment gets its name when it is complete. A file that has a second name (a hard link)
//! is never recycled: the log only drops its own name.

pub mod blocking;
mod device;
pub mod dma;
pub mod files;
mod folder;
pub mod real;
pub mod sim;
pub mod spares;
mod transfer;
mod unfinished;
mod unreadable;

pub use folder::OpenError;
pub use real::{Io, RealDisk};
pub use transfer::Transfer;
pub use unfinished::Fill;
pub use unreadable::is_lost;
