//! Streaming of proxied HTTP bodies, including trailers.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use podium_std_ext::MutexExt as _;
use tokio::time::{Instant, Sleep};

use crate::backend::PooledConnection;
use crate::compression::Compressor;
use crate::connection::InFlightRequest;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// A request or response body.
#[derive(Debug)]
pub(crate) enum Body {
    /// A fully buffered body, which can be resent.
    Buffered(Bytes),
    /// A streaming body.
    Streaming(Incoming),
    /// A streaming request body whose size and progress are tracked.
    Tracked(Box<Incoming>, Arc<Mutex<Upload>>),
    Compressed(Box<Compressor>),
}

#[derive(Debug)]
pub(crate) struct Upload {
    /// `None` once the body has exceeded its limit.
    pub(crate) bytes_left: Option<u64>,
    /// When the backend last took data. `None` while the gateway waits for the client.
    pub(crate) progressed_at: Option<Instant>,
}

impl Body {
    pub(crate) const EMPTY: Self = Self::Buffered(Bytes::new());

    pub(crate) fn from_incoming(incoming: Incoming) -> Self {
        if incoming.is_end_stream() { Self::EMPTY } else { Self::Streaming(incoming) }
    }

    /// Clones a buffered body.
    pub(crate) fn copy(&self) -> Option<Self> {
        match self {
            Self::Buffered(bytes) => Some(Self::Buffered(bytes.clone())),
            Self::Streaming(_) | Self::Tracked(..) | Self::Compressed(_) => None,
        }
    }

    /// Buffers the body if its declared length is at most `max_bytes`.
    pub(crate) async fn buffer(&mut self, max_bytes: u64) -> Result<(), Error> {
        if self.size_hint().exact().is_some_and(|bytes| bytes <= max_bytes) {
            let mut buffered = Vec::new();
            while let Some(frame) =
                poll_fn(|context| Pin::new(&mut *self).poll_frame(context)).await
            {
                buffered.extend_from_slice(&frame?.into_data().unwrap_or_default());
            }
            *self = Self::Buffered(buffered.into());
        }
        Ok(())
    }

    /// Reads the whole body. Returns `None` if it breaks off or exceeds `bytes_max`.
    pub(crate) async fn read_at_most(&mut self, bytes_max: usize) -> Option<Bytes> {
        let mut buffered = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut *self).poll_frame(context)).await {
            buffered.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
            if buffered.len() > bytes_max {
                return None;
            }
        }
        Some(buffered.into())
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
            Self::Buffered(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Streaming(incoming) => {
                Pin::new(incoming).poll_frame(context).map_err(Error::from)
            }
            Self::Compressed(compressor) => compressor.poll_frame(context),
            Self::Tracked(incoming, upload) => {
                let poll = Pin::new(incoming).poll_frame(context).map_err(Error::from);
                let mut upload = upload.lock_unpoisoned();
                // `None` while waiting for the client, so that the wait does not count as the backend's silence.
                upload.progressed_at = poll.is_ready().then(Instant::now);
                if let Poll::Ready(Some(Ok(frame))) = &poll {
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    upload.bytes_left =
                        upload.bytes_left.and_then(|left| left.checked_sub(bytes as u64));
                }
                if upload.bytes_left.is_some() {
                    poll
                } else {
                    Poll::Ready(Some(Err("the request body is too large".into())))
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Streaming(incoming) => incoming.is_end_stream(),
            Self::Tracked(incoming, _) => incoming.is_end_stream(),
            Self::Compressed(compressor) => compressor.is_finished(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(incoming) => incoming.size_hint(),
            Self::Tracked(incoming, _) => incoming.size_hint(),
            Self::Compressed(_) => SizeHint::default(),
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
    pub(crate) in_flight: InFlightRequest,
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
        if self.deadline.as_mut().is_some_and(|sleep| sleep.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Some(Err("route timeout exceeded".into())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(data))) => {
                self.in_flight
                    .note(|entry| entry.bytes = entry.bytes.saturating_add(data.len() as u64));
            }
            // Trailers or the end of the body: the backend connection can be reused. After an error it is dropped.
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
