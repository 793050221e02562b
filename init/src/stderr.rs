//! Standard error output that never fails or blocks its caller.
//!
//! On a machine, standard error is the console. It may be absent (every write fails) or stopped by flow control (every
//! write blocks). Messages therefore go through a bounded queue to a writer thread, and are dropped and counted when
//! the queue is full. `O_NONBLOCK` would lose output on a healthy console too, whenever a burst exceeds the UART's
//! buffer or two processes write at once.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

/// About 20 s of output at 115,200 baud.
const QUEUE_BYTES: usize = 256 << 10;
/// How long a stopped console can delay an exit or a reboot.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: LazyLock<Arc<Queue>> = LazyLock::new(|| Queue::start(RawStderr));

/// Queues one message. The first call starts the writer thread, which inherits the caller's signal mask.
pub fn write(message: &[u8]) {
    QUEUE.push(message);
}

/// Waits at most a second for queued messages to be written. Call it before the process ends.
pub fn flush() {
    // The writer holds the second reference. A sandboxed process may be unable to start that thread.
    if Arc::strong_count(&QUEUE) > 1 {
        QUEUE.flush(FLUSH_TIMEOUT);
    }
}

/// Writes one line and flushes, for the error with which a process ends.
pub fn write_last_line(line: &str) {
    write(format!("{line}\n").as_bytes());
    flush();
}

/// Makes a panic in any thread end the process, so that its supervisor restarts it instead of it running without that
/// thread.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        write_last_line(&panic.to_string());
        std::process::abort();
    }));
}

/// An adapter for log libraries. Each write is one message.
#[derive(Clone, Copy, Debug)]
pub enum Writer {
    /// Returns at once.
    Queued,
    /// Also calls [`flush`], for messages after which the process ends.
    Flushed,
}

impl Write for Writer {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        write(message);
        if matches!(self, Self::Flushed) {
            flush();
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Standard error without the standard library's lock, which a blocked write would keep from other threads.
struct RawStderr;

impl Write for RawStderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(io::stderr(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    pending: Vec<u8>,
    dropped_messages: u64,
    is_writing: bool,
}

impl State {
    fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.dropped_messages == 0
    }
}

impl Queue {
    fn start(output: impl Write + Send + 'static) -> Arc<Self> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        // Without the thread, the queue fills up and then drops messages.
        let _ =
            std::thread::Builder::new().name("stderr".into()).spawn(move || shared.drain(output));
        queue
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }

    fn push(&self, message: &[u8]) {
        let mut state = self.lock();
        if state.pending.len().saturating_add(message.len()) <= QUEUE_BYTES {
            state.pending.extend_from_slice(message);
        } else {
            state.dropped_messages = state.dropped_messages.saturating_add(1);
        }
        self.changed.notify_all();
    }

    /// Returns false on timeout.
    fn flush(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut State| state.is_writing || !state.is_empty();
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, is_busy);
        waited.is_ok_and(|(_, result)| !result.timed_out())
    }

    fn drain(&self, mut output: impl Write) {
        loop {
            let State { pending, dropped_messages, .. } = self.next_batch();
            let _ = output.write_all(&pending);
            if dropped_messages > 0 {
                let notice = format!("console too slow: {dropped_messages} messages dropped\n");
                let _ = output.write_all(notice.as_bytes());
            }
            self.lock().is_writing = false;
            self.changed.notify_all();
        }
    }

    fn next_batch(&self) -> State {
        let waited = self.changed.wait_while(self.lock(), |state| state.is_empty());
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut state, State { is_writing: true, ..State::default() })
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn failing_output_does_not_stop_the_writer() {
        let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full");
        let (_, closed) = io::pipe().expect("a pipe");
        for queue in [Queue::start(full), Queue::start(closed)] {
            for _ in 0..2 {
                queue.push(b"line\n");
                assert!(queue.flush(Duration::from_secs(60)));
            }
        }
    }

    #[test]
    fn blocked_output_drops_whole_messages_and_reports_how_many() {
        const SENT: usize = 4000;
        let (reader, writer) = io::pipe().expect("a pipe");
        let (queue, message) = (Queue::start(writer), "x".repeat(1000));
        (0..SENT).for_each(|_| queue.push(format!("{message}\n").as_bytes()));
        assert!(!queue.flush(Duration::from_millis(1)));

        let (mut lines, mut written, mut dropped) = (BufReader::new(reader).lines(), 0, 0);
        while written + dropped < SENT {
            let line = lines.next().expect("a line").expect("text");
            match line.split(' ').find_map(|word| word.parse::<usize>().ok()) {
                Some(count) => dropped += count,
                None => {
                    assert_eq!(line, message);
                    written += 1;
                }
            }
        }
        assert!(written > 0 && dropped > 0 && written + dropped == SENT, "{written} + {dropped}");
    }
}
