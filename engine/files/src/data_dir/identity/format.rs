//! Raises the format of a data directory, which keeps earlier releases out of it.

use super::{DataDir, DataDirError, FORMAT_LINKED, FORMAT_RAISED};

impl DataDir {
    /// Records durably that log segments are about to become value files. From now on, earlier releases refuse the
    /// directory. The saved map would not ensure that: it may be damaged, or behind the map that the first core uses.
    pub fn note_links(&self) -> Result<(), DataDirError> {
        self.raise_format(FORMAT_LINKED)
    }

    /// Records durably that the node is about to use a higher feature level than its saved map has. From now on, the releases
    /// that could not apply its entries refuse the directory.
    pub fn note_floor(&self) -> Result<(), DataDirError> {
        self.raise_format(FORMAT_RAISED)
    }

    fn raise_format(&self, format: u32) -> Result<(), DataDirError> {
        if self.identity().format >= format {
            Ok(())
        } else {
            self.change(|identity| identity.format = format)
        }
    }
}
