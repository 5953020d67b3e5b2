//! Names of earlier releases, which programs may still use.

use crate::{Lsn, Wal};

impl Wal {
    /// The earlier name of [`Wal::resolve_damage`].
    #[doc(hidden)]
    #[deprecated(note = "use `resolve_damage`")]
    pub fn mend(&mut self) -> Lsn {
        self.resolve_damage()
    }
}
