//! One connection to a milter: its socket and its deadlines.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout_at};
use tokio_util::either::Either;

use crate::conversation::{
    ConversationState, MilterConversation, MilterDecision, NextIoAction, Stage,
};
use crate::limits::CHAIN_TIME_MAX;
use crate::types::{Address, Error, SessionInfo};

/// Read buffer size in bytes, enough for all changes to a typical header.
const READ_BUFFER_BYTES: usize = 16 * 1024;

const QUIT_PACKET: &[u8] = b"\0\0\0\x01Q";
const ABORT_AND_QUIT_PACKETS: &[u8] = b"\0\0\0\x01A\0\0\0\x01Q";

#[derive(Debug)]
pub(crate) struct Connection {
    socket: Either<TcpStream, UnixStream>,
    state: ConversationState,
}

impl Connection {
    pub async fn open(address: &Address, deadline: &MilterDeadline) -> Result<Connection, Error> {
        let connect = async {
            io::Result::Ok(match address {
                Address::Tcp(address) => {
                    let socket = TcpStream::connect(address.as_str()).await?;
                    // Disable Nagle's algorithm, because writes are already batched. Ignore a
                    // failure, which only costs speed.
                    let _ = socket.set_nodelay(true);
                    Either::Left(socket)
                }
                Address::Unix(path) => Either::Right(UnixStream::connect(path).await?),
            })
        };
        let socket = deadline.run_with_timeout(connect).await;
        let socket = socket.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        Ok(Connection {
            socket: socket.map_err(|error| Error::Connect(address.clone(), error))?,
            state: ConversationState::default(),
        })
    }

    /// Sends one stage of the transaction. Returns `None` if the milter wants to see the next. Each
    /// stage has the whole timeout, so that a client cannot use it up with many recipients.
    pub async fn exchange(
        &mut self,
        session: &SessionInfo,
        stage: Stage<'_>,
        deadline: &mut MilterDeadline,
    ) -> Result<Option<MilterDecision>, Error> {
        let mut conversation = MilterConversation::new(&mut self.state, session, stage);
        let mut buffer = Vec::with_capacity(READ_BUFFER_BYTES);
        deadline.restart();
        loop {
            match conversation.next_action()? {
                NextIoAction::Write(bytes) => {
                    let written = deadline.run_with_timeout(self.socket.write_all(&bytes));
                    written.await?.map_err(Error::Broken)?;
                }
                NextIoAction::Read => {
                    buffer.clear();
                    let read = deadline.run_with_timeout(self.socket.read_buf(&mut buffer));
                    if read.await?.map_err(Error::Broken)? == 0 {
                        return Err(conversation.error_for_closed_connection());
                    }
                    conversation.feed(&buffer);
                }
                NextIoAction::Progress => deadline.restart(),
                NextIoAction::Continue => return Ok(None),
                NextIoAction::Done(decision) => return Ok(Some(decision)),
            }
        }
    }

    /// Closes the connection after the milter's verdict.
    pub fn quit(self) {
        self.close_with(QUIT_PACKET);
    }

    /// Closes the connection in the middle of a transaction.
    pub fn abort(self) {
        self.close_with(ABORT_AND_QUIT_PACKETS);
    }

    /// Does not wait, and ignores a failure: the milter also notices the closed connection.
    fn close_with(self, packets: &[u8]) {
        let _ = match &self.socket {
            Either::Left(socket) => socket.try_write(packets),
            Either::Right(socket) => socket.try_write(packets),
        };
    }
}

/// The time by which one milter must respond. A progress packet from the milter restarts the
/// timeout, up to the deadline of the whole milter chain.
pub(crate) struct MilterDeadline {
    timeout: Duration,
    began: Instant,
    due: Instant,
    chain_deadline: Instant,
}

impl MilterDeadline {
    pub fn new(timeout: Duration, chain_deadline: Instant) -> MilterDeadline {
        let began = Instant::now();
        let mut deadline = MilterDeadline {
            timeout: timeout.min(CHAIN_TIME_MAX),
            began,
            due: began,
            chain_deadline,
        };
        deadline.restart();
        deadline
    }

    pub fn restart(&mut self) {
        self.due = self.chain_deadline.min(Instant::now() + self.timeout);
    }

    async fn run_with_timeout<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let late = || Error::TimedOut(self.began.elapsed());
        // Check the deadline first, because `timeout_at` never interrupts work that is immediately
        // ready, such as reading from a milter that sends without pause.
        if Instant::now() >= self.due {
            return Err(late());
        }
        timeout_at(self.due, work).await.map_err(|_| late())
    }
}
