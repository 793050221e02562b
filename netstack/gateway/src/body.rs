//! Streaming of proxied HTTP bodies, including trailers.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::backend::PooledConnection;
use crate::connection::InFlightRequest;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A request or response body.
#[derive(Debug)]
pub(crate) enum Body {
    /// A fully buffered body, which can be resent.
    Whole(Bytes),
    /// A streaming body.
    Coming(Incoming),
}

impl Body {
    pub(crate) const EMPTY: Self = Self::Whole(Bytes::new());

    pub(crate) fn of(incoming: Incoming) -> Self {
        if incoming.is_end_stream() { Self::EMPTY } else { Self::Coming(incoming) }
    }

    /// Clones a buffered body.
    pub(crate) fn copy(&self) -> Option<Self> {
        match self {
            Self::Whole(bytes) => Some(Self::Whole(bytes.clone())),
            Self::Coming(_) => None,
        }
    }

    /// Buffers the body if its declared length is at most `most_bytes`.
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

/// A response body with the resources that are held until it ends.
pub(crate) struct ResponseBody {
    pub(crate) body: Body,
    /// The backend connection that delivers the body.
    pub(crate) lease: Option<PooledConnection>,
    /// The route's timeout.
    pub(crate) deadline: Option<Pin<Box<Sleep>>>,
    pub(crate) visit: InFlightRequest,
}

impl ResponseBody {
    /// Returns the backend connection to the pool once the body is complete.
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
            return Poll::Ready(Some(Err("route timeout exceeded".into())));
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
