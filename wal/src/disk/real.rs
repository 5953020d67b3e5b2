//! Real files, with the kind of I/O that the configuration chooses.

use std::io;
use std::path::Path;

use super::blocking::BlockingDisk;
use super::device;
use super::dma::{DmaDisk, DmaRead};
use super::folder::OpenError;
use super::unfinished::Fill;
use crate::batch::WriteBatch;
use crate::config::WalConfig;
use crate::pool::SegmentTask;
use crate::read::ReadPlan;
use crate::recovery::Recovered;

/// Ways to write the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Io {
    /// O_DIRECT and O_DSYNC through io_uring.
    #[default]
    Direct,
    /// O_DIRECT and `fdatasync` on a thread, for executors other than glommio.
    DirectOnThread,
    /// Through the page cache, and `fdatasync`.
    Buffered,
}

/// The folder of one core's WAL on real files. Clones refer to the same disk.
#[derive(Debug, Clone)]
pub enum RealDisk {
    /// [`Io::Direct`].
    Direct(DmaDisk),
    /// [`Io::DirectOnThread`] and [`Io::Buffered`].
    Blocking(BlockingDisk),
}

/// The data of one extent of a plan.
#[derive(Debug, Clone)]
pub enum RealRead {
    /// Data from a [`DmaDisk`].
    Direct(DmaRead),
    /// Data from a [`BlockingDisk`].
    Blocking(Vec<u8>),
}

impl AsRef<[u8]> for RealRead {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Direct(read) => read.as_ref(),
            Self::Blocking(bytes) => bytes,
        }
    }
}

impl RealDisk {
    /// Opens a folder, creates it if it does not exist, and recovers the log in it. Uses [`Io::DirectOnThread`] on a
    /// host where glommio would crash (`disk/device.rs`).
    pub async fn open(dir: &Path, config: &WalConfig, io: Io) -> Result<(Self, Recovered), OpenError> {
        Ok(match io {
            Io::Direct if device::suits_glommio(dir) => {
                let (disk, recovered) = DmaDisk::open(dir, config).await?;
                (Self::Direct(disk), recovered)
            }
            _ => {
                let (disk, recovered) = BlockingDisk::open(dir, config, io != Io::Buffered)?;
                (Self::Blocking(disk), recovered)
            }
        })
    }

    /// Writes a batch; returns when all of it is durable. An error is fatal: the state of the disk is then
    /// unknown, and a second attempt could report success for data that the first one lost.
    pub async fn write(&self, batch: WriteBatch) -> io::Result<()> {
        match self {
            Self::Direct(disk) => disk.write(batch).await,
            Self::Blocking(disk) => disk.write(batch).await,
        }
    }

    /// Runs a segment task; returns when it is durable. After an error the task may be run again, for example
    /// until a full disk has room. If the old file of a `Recycle` has another name, a new file is created instead.
    pub async fn run_segment_task(&self, task: &SegmentTask) -> io::Result<()> {
        let done = self.run_segment_task_as(task, Fill::Zeros).await?;
        if let Some(create) = task.remainder(&done) {
            self.run_segment_task_as(&create, Fill::Zeros).await?;
        }
        Ok(())
    }

    /// Like [`run_segment_task`](Self::run_segment_task), but prepares a new file as `fill` says, and returns what was
    /// done, for [`Wal::on_segment_task_done`](crate::Wal::on_segment_task_done). That is `task` itself, or a `Delete`
    /// if the old file of a `Recycle` has another name. So a `Recycle` never needs disk space.
    pub async fn run_segment_task_as(&self, task: &SegmentTask, fill: Fill) -> io::Result<SegmentTask> {
        match self {
            Self::Direct(disk) => disk.run_segment_task_as(task, fill).await,
            Self::Blocking(disk) => disk.run_segment_task_as(task, fill).await,
        }
    }

    /// Reads the extents of a plan: one buffer per extent, for [`ReadPlan::decode`].
    pub async fn read(&self, plan: &ReadPlan) -> io::Result<Vec<RealRead>> {
        Ok(match self {
            Self::Direct(disk) => disk.read(plan).await?.into_iter().map(RealRead::Direct).collect(),
            Self::Blocking(disk) => disk.read(plan).await?.into_iter().map(RealRead::Blocking).collect(),
        })
    }

    /// Returns the absolute path of the folder.
    pub fn dir(&self) -> &Path {
        match self {
            Self::Direct(disk) => disk.dir(),
            Self::Blocking(disk) => disk.dir(),
        }
    }
}
