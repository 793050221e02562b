//! Oneshot channel of the simulated runtime.

use futures::channel::oneshot;
use openraft::OptionalSend;
use openraft::rt::{Oneshot, OneshotSender};

/// The oneshot channel of the simulated runtime.
pub struct SimOneshot;

/// The sending half of a oneshot channel.
pub struct Sender<T>(oneshot::Sender<T>);

impl Oneshot for SimOneshot {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = oneshot::Receiver<T>;
    type ReceiverError = oneshot::Canceled;

    fn channel<T: OptionalSend>() -> (Self::Sender<T>, Self::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Sender(sender), receiver)
    }
}

impl<T: OptionalSend> OneshotSender<T> for Sender<T> {
    fn send(self, value: T) -> Result<(), T> {
        self.0.send(value)
    }
}
