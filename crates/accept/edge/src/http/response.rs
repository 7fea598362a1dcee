//! The body of a response, which keeps its memory reserved until the client has read it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use api::json::SharedPieces;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use crate::shares::MemoryReservation;

/// Maximum bytes of a frame. The HTTP library may copy a frame into its own buffer.
const FRAME_BYTES_MAX: usize = 64 << 10;

/// The body of a response of the HTTP API.
#[derive(Debug)]
pub struct ResponseBody {
    pieces: VecDeque<Bytes>,
    unsent_bytes: u64,
    memory_bytes: usize,
}

/// The last piece of a body. The library drops the body before it has written the last frames.
struct LastPiece {
    piece: Bytes,
    _memory: MemoryReservation,
}

impl AsRef<[u8]> for LastPiece {
    fn as_ref(&self) -> &[u8] {
        &self.piece
    }
}

impl ResponseBody {
    /// Returns the bytes of memory that the body takes, which can be far less than its length.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Keeps `memory` until all of the body is written or dropped.
    pub(super) fn hold(&mut self, memory: MemoryReservation) {
        if let Some(last) = self.pieces.back_mut() {
            *last = Bytes::from_owner(LastPiece {
                piece: last.clone(),
                _memory: memory,
            });
        }
    }
}

impl From<SharedPieces> for ResponseBody {
    fn from(text: SharedPieces) -> ResponseBody {
        let mut pieces = VecDeque::from(text.pieces);
        pieces.retain(|piece| !piece.is_empty());
        ResponseBody {
            unsent_bytes: pieces.iter().map(|piece| piece.len() as u64).sum(),
            pieces,
            memory_bytes: text.memory_bytes,
        }
    }
}

impl From<Bytes> for ResponseBody {
    fn from(text: Bytes) -> ResponseBody {
        SharedPieces::from(text).into()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match self.pieces.front_mut() {
            Some(piece) if piece.len() > FRAME_BYTES_MAX => Some(piece.split_to(FRAME_BYTES_MAX)),
            _ => self.pieces.pop_front(),
        };
        self.unsent_bytes -= frame.as_ref().map_or(0, |frame| frame.len() as u64);
        Poll::Ready(frame.map(|frame| Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_bytes)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::shares::{MemoryBudget, MemoryUse, Owner};

    #[tokio::test]
    async fn memory_stays_reserved_until_the_last_frame_is_dropped() {
        let (budget, bytes) = (MemoryBudget::new(2 << 20), 5 * FRAME_BYTES_MAX);
        let reserve = || {
            let mut memory = budget.empty_reservation(&Owner::default(), MemoryUse::Response);
            memory.try_grow(bytes).then_some(memory)
        };
        let mut body = ResponseBody::from(Bytes::from(vec![b'x'; bytes]));
        body.hold(reserve().unwrap());
        let mut frames = Vec::new();
        while let Some(frame) = body.frame().await {
            frames.push(frame);
        }
        assert_eq!((frames.len(), body.size_hint().exact()), (5, Some(0)));
        drop(body);
        assert!(reserve().is_none());
        drop(frames);
        assert!(reserve().is_some());
    }
}
