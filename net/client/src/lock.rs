//! A lock that was taken.

use crate::Result;

/// A lock, from [`Client::lock`](crate::Client::lock). A task renews it. Dropping it releases it in the background.
///
/// A holder may stall for longer than the time to live, without noticing. So pass the [token](Lock::token) to the protected
/// resource, and let that refuse lower ones.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock(pub(crate) net::tokio::lock::Lock);

impl Lock {
    /// Returns the fencing token. Each holder of the same key has a higher one than all before it.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// True until the lock could not be renewed in time, or a renewal has found that its key was deleted.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.0.is_held()
    }

    /// Waits until [`Lock::is_held`] is false. Unless the key was deleted, no other client can take the lock for another tenth
    /// of its time to live.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock. Returns false if it was lost before. After an error, it expires.
    pub async fn release(self) -> Result<bool> {
        Ok(self.0.release().await?)
    }
}
