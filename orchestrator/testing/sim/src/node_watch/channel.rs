//! Simulated one-way TCP stream: messages arrive in order or the connection breaks.
//!
//! Lost messages are retransmitted for a while, and a small window applies backpressure. A dead peer is detected only by sending.

use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _};

use crate::executor::{self, Incarnation};
use crate::network::Network;
use crate::runtime::{Sleep, spawn_in};

/// Messages buffered at each end, in addition to one being processed.
const WINDOW: usize = 2;
/// Retransmission delay and attempt count.
const AGAIN: Duration = Duration::from_millis(400);
const TRIES: usize = 20;
/// How long the receiver takes to notice that a connection is broken.
const QUIET: Duration = Duration::from_secs(60);

/// The sending end.
pub(super) struct ChannelSender<T>(mpsc::Sender<T>);

/// The receiving end.
pub(super) struct ChannelReceiver<T>(mpsc::Receiver<T>);

struct Channel<T> {
    network: Network,
    from: u16,
    to: u16,
    said: mpsc::Receiver<T>,
    heard: mpsc::Sender<T>,
}

/// Opens a one-way connection between two nodes.
pub(super) fn open<T: Send + 'static>(
    network: &Network,
    from: u16,
    to: u16,
) -> (ChannelSender<T>, ChannelReceiver<T>) {
    let (talker, said) = mpsc::channel(WINDOW);
    let (heard, listener) = mpsc::channel(WINDOW);
    let line = Channel { network: network.clone(), from, to, said, heard };
    drop(spawn_in(Incarnation::HARNESS, line.carry()));
    (ChannelSender(talker), ChannelReceiver(listener))
}

impl<T> ChannelSender<T> {
    /// Sends a message when the window allows. Returns false if the connection broke.
    pub(super) async fn say(&mut self, message: T) -> bool {
        self.0.send(message).await.is_ok()
    }
}

impl<T> ChannelReceiver<T> {
    /// The next message; `None` when the connection was closed.
    pub(super) async fn hear(&mut self) -> Option<T> {
        self.0.next().await
    }
}

impl<T: Send> Channel<T> {
    async fn carry(mut self) {
        while let Some(message) = self.said.next().await {
            if !self.arrives().await {
                self.said.close();
                drop(self.said);
                return Sleep::after(QUIET).await;
            }
            if self.heard.send(message).await.is_err() {
                return;
            }
        }
        // A process exit closes the connection, but power loss does not.
        if executor::with(|core| core.one_in(2)) || !self.arrives().await {
            Sleep::after(QUIET).await;
        }
    }

    async fn arrives(&self) -> bool {
        for _ in 0..TRIES {
            if self.network.carries(self.from, self.to).await {
                return true;
            }
            Sleep::after(AGAIN).await;
        }
        false
    }
}
