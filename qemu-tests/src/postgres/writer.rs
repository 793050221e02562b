//! Write load for PostgreSQL: one thread per machine inserts numbered rows whenever a database responds there.

use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;

use super::protocol::Connection;

/// The pause after each transaction, as a multiple of its duration. It leaves emulated machines time for heartbeats and resyncs on any
/// host.
const REST: u32 = 3;
/// Upper bound on the pause, for transactions that stalled.
const REST_MAX: Duration = Duration::from_secs(1);
/// Reconnect interval. A recovering server starts a process for each attempt.
const RETRY: Duration = Duration::from_millis(500);

/// A transaction that a server acknowledged as committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct AcknowledgedWrite {
    pub(super) number: u64,
    pub(super) machine: u16,
    sent: Instant,
    pub(super) answered: Instant,
}

/// The writer threads, which stop on drop.
pub(super) struct Writer {
    addresses: Vec<SocketAddr>,
    ledger: Shared,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<WriteHistory>>);

#[derive(Default)]
struct WriteHistory {
    numbers: u64,
    acknowledged: Vec<AcknowledgedWrite>,
    /// Connection state, by machine.
    lines: Vec<WriterConnection>,
    is_over: bool,
}

#[derive(Default)]
struct WriterConnection {
    stream: Option<TcpStream>,
    /// The last connection error.
    last_error: String,
}

impl Writer {
    /// Starts the threads. `addresses` has the database address of each machine.
    pub(super) fn start(addresses: Vec<SocketAddr>) -> Self {
        let ledger = Shared::default();
        // Row numbers must not collide with those of an earlier run on the same disks.
        ledger.lock().numbers = jiff::Timestamp::now().as_microsecond().unsigned_abs();
        ledger.lock().lines.resize_with(addresses.len(), WriterConnection::default);
        for (machine, way) in (0..).zip(addresses.clone()) {
            let ledger = ledger.clone();
            std::thread::spawn(move || {
                while let Err(error) = ledger.write(machine, way) {
                    let line = WriterConnection { stream: None, last_error: format!("{error:#}") };
                    ledger.lock().lines[usize::from(machine)] = line;
                    std::thread::park_timeout(RETRY);
                }
            });
        }
        Self { addresses, ledger }
    }

    pub(super) fn way_to(&self, machine: u16) -> SocketAddr {
        self.addresses[usize::from(machine)]
    }

    pub(super) fn acknowledged(&self) -> Vec<AcknowledgedWrite> {
        self.ledger.lock().acknowledged.clone()
    }

    /// Returns the acknowledged transactions that were sent after `since`.
    pub(super) fn acknowledged_since(&self, since: Instant) -> Vec<AcknowledgedWrite> {
        self.ledger.lock().acknowledged.iter().filter(|it| it.sent > since).copied().collect()
    }

    pub(super) fn last_errors(&self) -> Vec<String> {
        self.ledger.lock().lines.iter().map(|line| line.last_error.clone()).collect()
    }

    pub(super) fn hang_up(&self, machine: u16) {
        if let Some(stream) = self.ledger.lock().lines[usize::from(machine)].stream.take() {
            // The connection may be closed already.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.ledger.lock().is_over = true;
        (0..).take(self.addresses.len()).for_each(|machine| self.hang_up(machine));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, WriteHistory> {
        self.0.lock_unpoisoned()
    }

    /// Writes until the connection fails. Returns `Ok` when the writer is stopped.
    fn write(&self, machine: u16, way: SocketAddr) -> anyhow::Result<()> {
        if self.lock().is_over {
            return Ok(());
        }
        let connection = Connection::open(way)?;
        self.lock().lines[usize::from(machine)].stream = Some(connection.handle()?);
        let mut connection = connection.sign_in()?;
        while let Some(number) = self.next_number() {
            let sent = Instant::now();
            connection
                .query(&format!("insert into entries values ({number}, repeat('x', 500))"))?;
            let answered = Instant::now();
            self.lock().acknowledged.push(AcknowledgedWrite { number, machine, sent, answered });
            std::thread::park_timeout(REST_MAX.min((answered - sent) * REST));
        }
        Ok(())
    }

    fn next_number(&self) -> Option<u64> {
        let mut ledger = self.lock();
        ledger.numbers += 1;
        (!ledger.is_over).then_some(ledger.numbers)
    }
}
