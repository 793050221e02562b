//! Vectored writes that send a small message with `send`, which costs the kernel less than `writev`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;

/// Room for the headers and the body of a small response. Copying more would cost more than it saves.
const COPY_BYTES_MAX: usize = 2048;

pub(crate) fn poll_write(
    socket: Pin<&mut impl AsyncWrite>,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    if let [only] = slices {
        return socket.poll_write(context, only);
    }
    let total_bytes: usize = slices.iter().map(|slice| slice.len()).sum();
    if total_bytes > COPY_BYTES_MAX {
        return socket.poll_write_vectored(context, slices);
    }
    let mut buffer = [0; COPY_BYTES_MAX];
    let mut filled = 0;
    for slice in slices {
        buffer[filled..][..slice.len()].copy_from_slice(slice);
        filled += slice.len();
    }
    socket.poll_write(context, &buffer[..filled])
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn slices_arrive_whole_and_in_order_around_the_limit() {
        for body_bytes in [0, 1, COPY_BYTES_MAX - 4, COPY_BYTES_MAX - 3, 2 * COPY_BYTES_MAX] {
            let body = vec![b'x'; body_bytes];
            let slices = [b"he".as_slice(), b"", &body, b"ad"].map(IoSlice::new);
            let mut received = Vec::new();
            let mut context = Context::from_waker(Waker::noop());
            let poll = poll_write(Pin::new(&mut received), &mut context, &slices);
            assert!(matches!(poll, Poll::Ready(Ok(count)) if count == body_bytes + 4));
            assert_eq!(received, [b"he".as_slice(), &body, b"ad"].concat());
        }
    }
}
