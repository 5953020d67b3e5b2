//! The thread that decodes what one master sends: its snapshot, if it sends one, and then its writes. It decodes no further while
//! its blocks wait, so the [spool](super::spool) takes the rest.

use std::io::Read;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use engine_node::machine::replay::stream::{Place, Stream, Write};
use flume::Sender;

use super::connection::READ_BYTES;
use super::receive::Received;
use super::steps::{Converter, Step, proceed, step};
use crate::cli::load::part::size;
use crate::cli::load::snapshot::Found;

/// Size of a block of a snapshot. Each step counts [`STEP_BYTES`] more.
const BLOCK_BYTES: usize = 1 << 20;
const STEP_BYTES: usize = 192;

/// Steps that are in memory together.
#[derive(Debug, Default)]
pub(super) struct Block {
    /// The number of the master.
    pub source: usize,
    pub steps: Vec<Step>,
    /// The place after them; `None` within the snapshot.
    pub end: Option<Place>,
    /// Number of keys of the snapshot, and of later writes.
    pub keys: u64,
    pub writes: u64,
}

pub(super) struct Feed {
    pub source: usize,
    pub converter: Converter,
    pub blocks: Sender<Result<Block>>,
}

impl Feed {
    /// Passes blocks until nobody takes them, or an error.
    pub fn run(mut self, Received { snapshot, writes }: Received, place: Place) {
        let copied = snapshot.map_or(Ok(place), |it| self.copy(it, place));
        if let Err(error) = copied.and_then(|place| self.follow(writes, place)) {
            let _ = self.blocks.send(Err(error));
        }
    }

    /// Returns the place after the snapshot.
    fn copy(&mut self, snapshot: impl Read, mut end: Place) -> Result<Place> {
        let (mut block, mut bytes, mut pieces, mut failure) = (Block::default(), 0, 0, None);
        let rules = self.converter.scope.rules(self.converter.limits);
        let mut take = |found: Found| {
            if let Found::Selected(database) = found {
                end.database = database;
            }
            block.keys += u64::from(matches!(found, Found::Database(_)));
            let (database, commands) = self.converter.of_found(found)?;
            for command in commands {
                (bytes, pieces) = (bytes + STEP_BYTES + size(&command), pieces + 1);
                block.steps.push(match database {
                    Some(database) => step(database, command, (0, pieces))?,
                    None => Step::Library(command),
                });
            }
            if bytes >= BLOCK_BYTES {
                bytes = 0;
                self.pass(std::mem::take(&mut block))?;
            }
            anyhow::Ok(())
        };
        let visit = &mut |found| proceed(take(found), &mut failure);
        rules.read(snapshot, visit)?;
        failure.map_or(Ok(()), Err)?;
        self.pass(Block { end: Some(end), ..block }).map(|()| end)
    }

    fn follow(&self, mut writes: impl Read, place: Place) -> Result<()> {
        let (mut stream, mut buffer, mut space) = (Stream::new(place), BytesMut::new(), vec![0; READ_BYTES]);
        loop {
            let count = writes.read(&mut space)?;
            ensure!(count > 0, "stopped");
            buffer.extend_from_slice(&space[..count]);
            let mut block = Block::default();
            let taken = self.take_writes(&mut stream, &mut buffer, &mut block);
            if block.end.is_some() {
                self.pass(block)?;
            }
            taken?;
        }
    }

    fn take_writes(&self, stream: &mut Stream, buffer: &mut BytesMut, block: &mut Block) -> Result<()> {
        while let Some(write) = stream.next(buffer).context("the server's writes cannot be read")? {
            block.writes += u64::from(write != Write::None);
            block.steps.extend(self.converter.of_write(write, stream.place)?);
            block.end = Some(stream.place);
        }
        Ok(())
    }

    /// Waits for room.
    fn pass(&self, block: Block) -> Result<()> {
        self.blocks.send(Ok(Block { source: self.source, ..block })).ok().context("stopped")
    }
}
