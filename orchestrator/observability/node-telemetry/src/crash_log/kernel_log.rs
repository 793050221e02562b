//! The kernel's log, read as it grows.

use std::io;

use podium_init::flight_recorder::kmsg::{Line, Reader};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// So much is handed over at once: a machine that boots says a thousand lines in some seconds.
const PART_BYTES: usize = 16 * 1024;

/// From its oldest line on.
pub struct KernelLog(AsyncFd<Reader>);

impl KernelLog {
    /// Opens it.
    pub fn open() -> io::Result<Self> {
        watched(Reader::open_without_waiting()?).map(Self)
    }

    /// The same with records of a test.
    #[cfg(test)]
    pub fn of(reader: Reader) -> Self {
        Self(watched(reader).expect("a descriptor that can be waited for"))
    }

    /// The next lines, as soon as there is one. Safe to cancel: nothing is lost.
    pub async fn lines(&mut self) -> io::Result<Vec<Line>> {
        let (mut lines, mut bytes) = (Vec::new(), 0);
        while lines.is_empty() {
            let mut ready = self.0.readable_mut().await?;
            while bytes < PART_BYTES {
                // That there is no more for now is the outer error.
                let Ok(line) = ready.try_io(|log| log.get_mut().line()) else { break };
                let line = line?;
                bytes += line.text.len();
                lines.push(line);
            }
        }
        Ok(lines)
    }
}

#[expect(
    deprecated,
    reason = "its successor is unsafe for the sake of types that may close their descriptor early; this one owns it"
)]
fn watched(reader: Reader) -> io::Result<AsyncFd<Reader>> {
    AsyncFd::with_interest(reader, Interest::READABLE)
}
