//! Bodies on their way through: frame by frame, trailers too.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::backend::PooledConnection;
use crate::connection::InFlightRequest;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Of a request or an answer.
#[derive(Debug)]
pub(crate) enum Body {
    /// All of it is here, so it can be sent twice.
    Whole(Bytes),
    /// It still comes.
    Coming(Incoming),
}

impl Body {
    pub(crate) const EMPTY: Self = Self::Whole(Bytes::new());

    pub(crate) fn of(incoming: Incoming) -> Self {
        if incoming.is_end_stream() { Self::EMPTY } else { Self::Coming(incoming) }
    }

    /// The same once more, if it is whole.
    pub(crate) fn copy(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes) => Some(Self::Whole(bytes.clone())),
            Self::Coming(_) => None,
        }
    }

    /// Waits for all of it, if it says that it has no more than so many bytes.
    pub(crate) async fn gather(&mut self, most_bytes: u64) -> Result<(), Error> {
        if self.size_hint().exact().is_some_and(|bytes| bytes <= most_bytes) {
            let mut all = Vec::new();
            while let Some(frame) = poll_fn(|it| Pin::new(&mut *self).poll_frame(it)).await {
                all.extend_from_slice(&frame?.into_data().unwrap_or_default());
            }
            *self = Self::Whole(all.into());
        }
        Ok(())
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        match self.get_mut() {
            Self::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Coming(incoming) => Pin::new(incoming).poll_frame(context).map_err(Error::from),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Coming(incoming) => incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Coming(incoming) => incoming.size_hint(),
        }
    }
}

/// The body of an answer, and what ends with it.
pub(crate) struct ResponseBody {
    pub(crate) body: Body,
    /// The connection that it comes by.
    pub(crate) lease: Option<PooledConnection>,
    /// When it is broken off.
    pub(crate) deadline: Option<Pin<Box<Sleep>>>,
    pub(crate) visit: InFlightRequest,
}

impl ResponseBody {
    /// All has come: the connection is free for another request.
    fn release(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.release();
        }
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if self.deadline.as_mut().is_some_and(|it| it.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Some(Err("the route's time is over".into())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(data))) => {
                self.visit.note(|line| line.bytes = line.bytes.saturating_add(data.len() as u64));
            }
            Some(Ok(None)) | None => self.release(),
            Some(Err(_)) => self.lease = None,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if self.body.is_end_stream() {
            self.release();
        }
    }
}
