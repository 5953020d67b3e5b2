//! The thread that reads one master: its snapshot, if it sends one, and then its writes. It reads no further while its blocks wait,
//! so the server's buffer takes the rest.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use engine_node::machine::replay::stream::{Place, Stream, Write};
use flume::{SendTimeoutError, Sender};

use super::connection::Connection;
use super::steps::{Converter, Step, proceed, step};
use crate::cli::load::part::size;
use crate::cli::load::snapshot::Found;

/// Size of a block of a snapshot. Each step counts [`STEP_BYTES`] more.
const BLOCK_BYTES: usize = 1 << 20;
const STEP_BYTES: usize = 192;
/// Time between two acknowledgements, as in Redis.
const ACKNOWLEDGE: Duration = Duration::from_secs(1);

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
    pub connection: Connection,
    pub converter: Converter,
    pub blocks: Sender<Result<Block>>,
}

impl Feed {
    /// Passes blocks until nobody takes them, or an error.
    pub fn run(mut self, has_snapshot: bool, place: Place) {
        let copied = if has_snapshot { self.copy(place) } else { Ok(place) };
        if let Err(error) = copied.and_then(|place| self.follow(place)) {
            let _ = self.blocks.send(Err(error));
        }
    }

    /// Returns the place after the snapshot.
    fn copy(&mut self, mut end: Place) -> Result<Place> {
        let Feed { source, connection, converter, blocks, .. } = self;
        let (mut block, mut bytes, mut pieces, mut failure) = (Block::default(), 0, 0, None);
        let rules = converter.scope.rules(converter.limits);
        let mut take = |found: Found| {
            if let Found::Selected(database) = found {
                end.database = database;
            }
            block.keys += u64::from(matches!(found, Found::Database(_)));
            let (database, commands) = converter.of_found(found)?;
            for command in commands {
                (bytes, pieces) = (bytes + STEP_BYTES + size(&command), pieces + 1);
                block.steps.push(match database {
                    Some(database) => step(database, command, (0, pieces))?,
                    None => Step::Library(command),
                });
            }
            if bytes >= BLOCK_BYTES {
                bytes = 0;
                blocks
                    .send(Ok(Block { source: *source, ..std::mem::take(&mut block) }))
                    .ok()
                    .context("stopped")?;
            }
            anyhow::Ok(())
        };
        let visit = &mut |found| proceed(take(found), &mut failure);
        rules.read(connection.snapshot()?, visit)?;
        failure.map_or(Ok(()), Err)?;
        self.pass(Block { end: Some(end), ..block }).map(|()| end)
    }

    fn follow(&mut self, place: Place) -> Result<()> {
        let (mut stream, mut acknowledged) = (Stream::new(place), None::<Instant>);
        while !self.blocks.is_disconnected() {
            // A server that has used no disk sends nothing before the first acknowledgement.
            if acknowledged.is_none_or(|at| at.elapsed() >= ACKNOWLEDGE) {
                acknowledged = self.acknowledge().map(|()| Some(Instant::now()))?;
            }
            let mut block = Block::default();
            let taken = self.take_writes(&mut stream, &mut block);
            if block.end.is_some() {
                self.pass(block)?;
            }
            taken?;
            self.connection.fill()?;
        }
        Ok(())
    }

    fn take_writes(&mut self, stream: &mut Stream, block: &mut Block) -> Result<()> {
        while let Some(write) =
            stream.next(&mut self.connection.buffer).context("the server's writes cannot be read")?
        {
            block.writes += u64::from(write != Write::None);
            block.steps.extend(self.converter.of_write(write, stream.place)?);
            block.end = Some(stream.place);
        }
        Ok(())
    }

    /// Waits for room, while the server learns that its replica lives.
    fn pass(&mut self, block: Block) -> Result<()> {
        let mut waiting = Ok(Block { source: self.source, ..block });
        loop {
            waiting = match self.blocks.send_timeout(waiting, ACKNOWLEDGE) {
                Ok(()) => return Ok(()),
                Err(SendTimeoutError::Timeout(block)) => block,
                Err(SendTimeoutError::Disconnected(_)) => bail!("stopped"),
            };
            self.acknowledge()?;
        }
    }

    /// Shows that this replica lives, but confirms no write. Otherwise `WAIT` would count it, and `FAILOVER` could choose it as
    /// the next master.
    fn acknowledge(&mut self) -> Result<()> {
        Ok(self.connection.send(&[["REPLCONF", "ACK", "0"]])?)
    }
}
