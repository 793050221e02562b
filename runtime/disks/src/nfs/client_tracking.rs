//! Answers the NFS server's requests for its client records, in place of nfsdcld(8).
//!
//! The messages are version 1 of the kernel's `include/uapi/linux/nfsd/cld.h`. The server waits for each answer, so it
//! gives an expired client's locks to others only after that client's record is gone.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::client_records::{ClientId, ClientRecords};

/// The size of `struct cld_msg`, and the offsets of its fields.
const MESSAGE_BYTES: usize = 1034;
const COMMAND: usize = 1;
const STATUS: usize = 2;
const BODY: usize = 8;
const NAME: usize = 10;

/// The values of `enum cld_command`.
const CREATE: u8 = 0;
const REMOVE: u8 = 1;
const GRACE_DONE: u8 = 3;
const GRACE_START: u8 = 4;
const GET_VERSION: u8 = 5;

/// The kernel does not wake a reader when it removes the pipe.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// The client tracking of one server.
#[derive(Debug)]
pub(super) struct Tracker {
    /// The mount point of the volume.
    pub(super) root: PathBuf,
    /// The server's name.
    pub(super) server: String,
    /// The names of the clients that may reclaim their locks if they have a record.
    pub(super) admitted: Vec<String>,
}

#[derive(Clone)]
struct Message([u8; MESSAGE_BYTES]);

impl Tracker {
    /// Answers requests until the server stops. Calls `on_start` when a starting server is about to get its last record.
    pub(super) fn serve(&self, mut pipe: File, on_start: impl Fn()) {
        loop {
            match self.answer_next(&mut pipe, &on_start) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return tracing::warn!(%error, "cannot answer the NFS server"),
            }
        }
    }

    fn answer_next(&self, pipe: &mut File, on_start: impl Fn()) -> io::Result<()> {
        poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&POLL_TIMEOUT))?;
        let mut request = Message([0; MESSAGE_BYTES]);
        if pipe.read(&mut request.0)? == 0 {
            return Ok(());
        }
        let replies = self.answer(&request);
        if request.0[COMMAND] == GRACE_START {
            on_start();
        }
        replies.iter().try_for_each(|reply| pipe.write_all(&reply.0))
    }

    fn answer(&self, request: &Message) -> Vec<Message> {
        let client = ClientId::new(&self.server, request.name());
        let updated = match request.0[COMMAND] {
            GET_VERSION => {
                let mut reply = request.with_status(None);
                reply.0[BODY] = 1;
                return vec![reply];
            }
            GRACE_START => return self.list_reclaiming(request),
            CREATE => self.update(|records| records.add(client)),
            REMOVE => self.update(|records| records.retain(|other| other != client)),
            GRACE_DONE => self.update(ClientRecords::end_grace),
            _ => return vec![request.with_status(Some(Errno::OPNOTSUPP))],
        };
        vec![request.with_status(updated.is_none().then_some(Errno::IO))]
    }

    /// Builds a reply for each client that may reclaim, and the final one. Without records, no client may.
    fn list_reclaiming(&self, request: &Message) -> Vec<Message> {
        let records = self.update(ClientRecords::begin_grace).unwrap_or_default();
        let has_record =
            |name: &&String| records.contains(ClientId::new(&self.server, name.as_bytes()));
        let partial = request.with_status(Some(Errno::INPROGRESS));
        let names = self.admitted.iter().filter(has_record);
        let replies = names.filter_map(|name| partial.with_name(name));
        replies.chain([request.with_status(None)]).collect()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut ClientRecords)) -> Option<ClientRecords> {
        let updated = ClientRecords::update(&self.root, change);
        if let Err(error) = &updated {
            let root = self.root.display();
            tracing::warn!(%root, %error, "cannot record the NFS clients; a failover would lose their locks");
        }
        updated.ok()
    }
}

impl Message {
    fn name(&self) -> &[u8] {
        let length = u16::from_ne_bytes([self.0[BODY], self.0[BODY + 1]]);
        self.0[NAME..].get(..length.into()).unwrap_or_default()
    }

    /// Returns `None` if the name is too long.
    fn with_name(&self, name: &str) -> Option<Self> {
        let mut message = self.clone();
        message.0[BODY..NAME].copy_from_slice(&u16::try_from(name.len()).ok()?.to_ne_bytes());
        message.0[NAME..].get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        Some(message)
    }

    fn with_status(&self, error: Option<Errno>) -> Self {
        let number = error.map_or(0, Errno::raw_os_error);
        let status = i16::try_from(number).unwrap_or(i16::MAX).saturating_neg();
        let mut message = self.clone();
        message.0[STATUS..STATUS + 2].copy_from_slice(&status.to_ne_bytes());
        message
    }
}
