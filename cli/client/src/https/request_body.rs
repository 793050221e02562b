//! The body of a request, which the caller passes to hyper one chunk at a time.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use hyper::body::{Body, Bytes, Frame};
use podium_std_ext::MutexExt as _;

/// Clones share one body. It registers no waker, because the transport polls hyper after every change.
#[derive(Clone, Default)]
pub(super) struct RequestBody(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    chunk: Option<Bytes>,
    is_finished: bool,
}

impl RequestBody {
    /// Offers the next chunk. hyper must have taken the previous one.
    pub(super) fn push(&self, chunk: Bytes) {
        self.0.lock_unpoisoned().chunk = Some(chunk);
    }

    pub(super) fn has_chunk(&self) -> bool {
        self.0.lock_unpoisoned().chunk.is_some()
    }

    pub(super) fn finish(&self) {
        self.0.lock_unpoisoned().is_finished = true;
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut state = self.0.lock_unpoisoned();
        match state.chunk.take() {
            Some(chunk) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
            None if state.is_finished => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}
